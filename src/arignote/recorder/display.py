"""Show a run's progress as a progress bar in a terminal, or as plain text otherwise.

The launcher renders the progress from the events that the workers log. The workers cannot do it
themselves, because their output goes through mpirun's pipes, which hide the terminal width.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from arignote.base.errors import quantity
from arignote.base.topology import format_ranges
from arignote.formats.events import metrics_of
from arignote.recorder.events import EventTail
from arignote.recorder.summary import Summary, metrics_text, phase_rows, read_summary

_GPUS_SHOWN = 8
_NAMES_SHOWN = 20
"""The maximum number of skipped tensors to list by name for each reason."""


class Display:
    """A context manager that prints a run's progress from its event log, and a summary on exit.

    Args:
        tail: the events of the run.
        run_folder: the directory of the run, which will contain the summary.
    """

    def __init__(self, tail: EventTail, run_folder: Path) -> None:
        self.joined = False
        """Whether all workers are connected."""
        self.ended = False
        """Whether the run has finished or stopped."""
        self.begun: dict[str, Any] | None = None
        """The `begin` event, or None before training begins."""
        self.stepped = False
        """Whether a step has been recorded since the `begin` event."""
        self._recovers = False
        self._restart: dict[str, Any] | None = None
        """The `restart` event, kept until the new workers begin training."""
        self._sample_name = "images"
        self._data = ""
        self._ways: list[str] = []
        """Messages that describe how tensors are exchanged and how weights are updated."""
        self._tail = tail
        self._run_folder = run_folder
        self._console = Console(highlight=False, soft_wrap=True)
        self._live = self._console.is_terminal
        self._progress = Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            TextColumn("{task.percentage:>3.0f}%"),
            TimeRemainingColumn(),
            TextColumn("{task.fields[now]}"),
            console=self._console,
            disable=not self._live,
            transient=True,
        )
        self._task = self._progress.add_task("starting", total=None, now="")

    def __enter__(self) -> Display:
        self._progress.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._progress.stop()
        summary = read_summary(self._run_folder)
        if self.ended and summary is not None:
            self._show_summary(summary)

    def start_again(self, *, recovers: bool) -> None:
        """Reset the display for a new set of workers that have not connected yet.

        Args:
            recovers: the workers continue the same run, so the run's header is not printed again.
        """
        # Show the last events of the old workers first.
        self.refresh()
        self._recovers = recovers and (self._recovers or self.begun is not None)
        self.joined, self.ended, self.begun, self.stepped = False, False, None, False
        self._progress.update(self._task, description="restarting")

    def line(self, text: str, *, error: bool) -> None:
        """Show a line that a worker printed, above the progress bar."""
        if self._live:
            self._console.out(text, highlight=False)
        else:
            # Bypass rich, which is slow if the workers print a lot.
            (sys.stderr if error else sys.stdout).write(text + "\n")

    def refresh(self) -> None:
        """Read and display the events that were logged since the last call."""
        sys.stdout.flush()
        for event in self._tail.new():
            show = getattr(self, f"_on_{event['event']}", None)
            if show is not None:
                show(event)

    def _say(self, text: str) -> None:
        self._console.out(text, highlight=False)

    def _on_start(self, event: dict[str, Any]) -> None:
        self.joined = True

    def _on_placement(self, event: dict[str, Any]) -> None:
        by_gpu: dict[tuple[str, str], list[dict[str, Any]]] = {}
        for worker in event["workers"]:
            if worker["name"]:
                by_gpu.setdefault((worker["host"], worker["identity"]), []).append(worker)
        for (host, _), workers in list(by_gpu.items())[:_GPUS_SHOWN]:
            first, ranks = workers[0], format_ranges(worker["rank"] for worker in workers)
            self._say(
                f"{host}: {first['device']} ({first['name']}, CPUs {first['cpus']}): "
                f"worker{'s' if len(workers) > 1 else ''} {ranks}"
            )
        if len(by_gpu) > _GPUS_SHOWN:
            self._say(
                f"... and {len(by_gpu) - _GPUS_SHOWN} more GPUs (see events.jsonl for the full "
                "list)"
            )

    def _on_data(self, event: dict[str, Any]) -> None:
        self._data = event["message"]

    def _on_exchange(self, event: dict[str, Any]) -> None:
        for name, reason in event.get("refused", {}).items():
            self._say(f"the automatic exchange selection skipped {name}: {reason}")
        self._ways = [event[key] for key in ("memory", "update") if key in event]

    def _on_traffic(self, event: dict[str, Any]) -> None:
        if not self._recovers:
            self._say(event["message"])

    def _on_restart(self, event: dict[str, Any]) -> None:
        self._restart = event

    def _on_begin(self, event: dict[str, Any]) -> None:
        self.begun = event
        if self._restart is not None:
            why, pause = self._restart["reason"], time.time() - self._restart["ended_at"]
            text = f"{why}; training resumed from step {event['steps']:,} after {pause:.1f} s"
            self.line(text, error=True)
            self._restart = None
        self._sample_name = event.get("sample_name", self._sample_name)
        workers = quantity(event["workers"], "worker")
        if event.get("logical_workers"):
            workers += f" as {event['logical_workers']} logical workers"
        data = event["data"] or "its own data"
        if not self._recovers:
            self._say(
                f"{event['model']} ({event['parameters']:,} parameters) on {data} · {workers} · "
                f"{event['rule']} · {event['exchange']} · {event['library']}"
            )
            for way in filter(None, (self._data, *self._ways)):
                self._say(f"  {way}")
            self._say(f"run directory {self._run_folder}")
        if event["epoch"] >= event["epochs"]:
            self._say("all epochs are already complete. Increase --epochs to train further.")
        self._progress.update(
            self._task, description="training", total=event["epochs"], completed=event["epoch"]
        )

    def _on_weights(self, event: dict[str, Any]) -> None:
        left_out = {
            "with a different shape": event["other_shape"],
            "missing from the file": event["missing"],
            "not in the model": event["unknown"],
        }
        loaded = len(event["loaded"])
        of_model = loaded + len(event["other_shape"]) + len(event["missing"])
        counts = ", ".join(f"{len(names)} {why}" for why, names in left_out.items())
        self._say(f"loaded {loaded} of {of_model} tensors from {event['file']} ({counts})")
        for why, names in left_out.items():
            if names:
                more = len(names) - _NAMES_SHOWN
                rest = f"; and {more} more (see events.jsonl for the full list)" if more > 0 else ""
                self._say(f"  {why}: {'; '.join(names[:_NAMES_SHOWN])}{rest}")

    def _on_resume(self, event: dict[str, Any]) -> None:
        changes = "; ".join(event["changes"]) or "same settings and workers"
        if not self._recovers:
            self._say(f"resumed from {event['checkpoint']}: {changes}")

    def _on_step(self, event: dict[str, Any]) -> None:
        self.stepped = True
        now = (
            f"step {event['step']} · loss {_number(event['loss'], '.4f')} · "
            f"{event['images_per_second']:,.0f} {self._sample_name}/s"
        )
        if "staleness" in event:
            now += f" · staleness {event['staleness']:.0f}"
        self._progress.update(self._task, completed=event["epoch"], now=now)

    def _on_epoch(self, event: dict[str, Any]) -> None:
        self._progress.update(self._task, completed=event["epoch"])
        # Models that load their own data may not count their samples.
        rate = event["images_per_second"]
        self._say(
            f"epoch {event['epoch']:>3} · step {event['step']} · "
            f"loss {_number(event['loss'], '.4f')} · "
            + (f"{rate:,.0f} {self._sample_name}/s · " if rate else "")
            + " ".join(f"{name} {spent:.2f}s" for name, spent in event["seconds"].items())
        )

    def _on_validation(self, event: dict[str, Any]) -> None:
        text = metrics_text(metrics_of(event))
        distance = event.get("consensus_distance")
        apart = "" if distance is None else f" · consensus distance {distance:.2g}"
        self._say(f"  validation · {text}{apart}")

    def _on_end(self, event: dict[str, Any]) -> None:
        self.ended = True

    def _show_summary(self, summary: Summary) -> None:
        table = Table(title="Time by phase (mean over the workers)")
        for heading in ("phase", "seconds", "ms per step", "share"):
            table.add_column(heading, justify="left" if heading == "phase" else "right")
        for name, seconds, each, share in phase_rows(summary.seconds, summary.steps):
            table.add_row(name, f"{seconds:.2f}", f"{each:.2f}", f"{share:.1%}")
        self._console.print(table)
        accuracy = summary.metrics.get("accuracy")
        self._say(
            f"{summary.status}: {summary.steps} steps, {summary.samples:,} samples, "
            f"{summary.images_per_second:,.0f} {self._sample_name}/s, "
            f"{summary.wire_bytes / 1e6:,.1f} MB on the wire"
            + ("" if accuracy is None else f", validation accuracy {accuracy:.2%}")
        )
        # bsp does not count its exchanges, which happen in every step. Custom rules may not either.
        rule = summary.rule.partition(":")[0]
        if summary.workers > 1 and rule != "bsp" and (summary.exchanges or "." not in rule):
            count = f"{summary.exchanges:,} exchanges"
            if not summary.exchanges:
                count = "the run ended before the workers synchronized for the first time"
            shares = ", ".join(f"{steps:,}" for steps in summary.worker_steps)
            self._say(f"{count}; steps by worker: {shares}")
        for name, note in summary.notes.items():
            self._say(
                f"{name.replace('_', ' ')}: mean {note['mean']:.3g}, largest {note['max']:.3g}"
            )
        if summary.loading and summary.loading["advice"]:
            self._say(summary.loading["advice"])
        self._say(f"weights_sha256 {summary.weights_sha256}")


def _number(value: float | None, form: str) -> str:
    return "-" if value is None else format(value, form)
