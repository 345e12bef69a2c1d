"""Write a run's event log and final summary. The file format is in `recorder.events`."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from arignote.base.errors import RunFolderError
from arignote.base.log import session_logger
from arignote.config.load import CONFIG_FILE, NEXT_CONFIG_FILE
from arignote.formats.events import metric_field
from arignote.recorder.events import EventFile
from arignote.recorder.phases import PHASES
from arignote.recorder.summary import SUMMARY_FILE, Summary, loading_summary
from arignote.rules.base import Rule


class EventLog:
    """Writes the event log and the final summary of a training run.

    Every worker has an `EventLog`, because sums over the workers are collective, but only worker 0
    writes.

    Args:
        run_folder: None if nothing is recorded.
        facts: the `model`, `data`, `rule` and `parameters` of the run.

    Attributes:
        earlier_seconds: the time per phase before this rule took over, added to `step` events.
        last_consumed: the progress at the last `step` event, or else at `begin`.
    """

    def __init__(
        self, run_folder: Path | None, rule: Rule, /, *, every_seconds: float, **facts: Any
    ) -> None:
        self._rule = rule
        self.comm = rule.comm
        self.recorder = rule.recorder
        self._folder = run_folder if rule.comm.rank == 0 else None
        """The directory to which this worker writes, if it writes at all."""
        self._run_folder = run_folder
        self._file: EventFile | None = None
        self._every_seconds = every_seconds
        self._facts = facts
        self.earlier_seconds: Mapping[str, float] = {}

    def open(self, **values: Any) -> None:
        """Open the event log and write the `start` event. Events logged before this are dropped."""
        if self._folder is not None:
            self._file = EventFile(self._folder)
        self.event("start", **values)

    def event(self, event: str, /, **values: Any) -> None:
        """Append one event to the event log, if this worker has the log open."""
        if self._file is not None:
            self._file.write(event, **values)

    def warn(self, message: str) -> None:
        """Log a warning and record it as an event, if this worker has the event log open."""
        if self._file is not None:
            session_logger.warning(message)
            self._file.write("warning", message=message)

    def begin(self, consumed: float, since: float | None = None, /, **values: Any) -> None:
        """Write the `begin` event, and start measuring the training throughput.

        `consumed` is the progress so far (see `step`), and `since` is an earlier start time, if
        any.

        This also replaces the settings and the summary of a resumed run. It happens only now that
        all workers are ready, so a failed start leaves the run directory unchanged.
        """
        if self._folder is not None:
            (self._folder / SUMMARY_FILE).unlink(missing_ok=True)
            with suppress(FileNotFoundError):
                (self._folder / NEXT_CONFIG_FILE).replace(self._folder / CONFIG_FILE)
        elif self._run_folder is not None and self.comm.local_rank == 0:
            # Remove a stale summary, in case this host ran worker 0 before the run was resumed.
            with suppress(OSError):
                (self._run_folder / SUMMARY_FILE).unlink()
        self._last_time = since or time.monotonic()
        self._due = 0.0
        self.last_consumed = consumed
        self._steps_before = self.recorder.steps
        self._seconds_before = dict(self.recorder.seconds)
        self._facts |= {"exchange": self._rule.description, "library": self.comm.library}
        self._facts["workers"] = self.comm.size
        self.event("begin", **values, wire_bytes=self.recorder.wire_bytes, **self._facts)

    def step(
        self,
        step: int,
        consumed: float,
        values: Callable[[], Mapping[str, Any]],
        *,
        samples_each: float = 1.0,
        now: bool = False,
    ) -> None:
        """Write a `step` event if `now` is set or the last one is at least `every_seconds` old.

        Args:
            consumed: the progress of all workers since the start of the run, in units of
                `samples_each` samples.
            values: returns `epoch`, `loss` and `learning_rate`; it is only called for an event.
        """
        moment = time.monotonic()
        if self._file is None or not (now or moment >= self._due):
            return
        self._due = moment + self._every_seconds
        rate = samples_each * (consumed - self.last_consumed) / (moment - self._last_time)
        self._last_time = moment
        self.last_consumed = consumed
        self.event(
            "step",
            step=step,
            **values(),
            images_per_second=rate,
            seconds={
                phase: seconds + self.earlier_seconds.get(phase, 0.0)
                for phase, seconds in self.recorder.seconds.items()
            },
            wire_bytes=self.recorder.wire_bytes,
            own_steps=self.recorder.steps,
            exchanges=self.recorder.exchanges,
            **{_note_field(name): note.last for name, note in self.recorder.notes.items()},
        )

    def gather_epoch(self, **values: Any) -> None:
        """Gather all workers' statistics and write an `epoch` event. All ranks must call this."""
        own = (self.recorder.take_train_sums(), self.recorder.take_seconds())
        every = self.comm.allgather_object(own, "the results of an epoch")
        train, seconds = zip(*every, strict=True)
        sums = {name: sum(each[name] for each in train) for name in train[0]}
        loss = _mean(sums, "loss")
        error = _mean(sums, "error")
        self.epoch(round(sums["samples"]), seconds, loss=loss, error=error, **values)

    def epoch(self, samples: int, seconds: Sequence[Mapping[str, float]], **values: Any) -> None:
        """Write an `epoch` event. `seconds` has each worker's time per phase, or {} if unknown."""
        known = [each for each in seconds if each]
        means = {phase: sum(each[phase] for each in known) / len(known) for phase in PHASES}
        spent = sum(means.values())
        self.event(
            "epoch",
            **values,
            samples=samples,
            images_per_second=samples / spent if spent else 0.0,
            seconds=means,
            worker_seconds={p: [round(each.get(p, 0.0), 3) for each in seconds] for p in PHASES},
            wire_bytes=self.recorder.wire_bytes,
        )

    def validation(
        self, metrics: Mapping[str, float], samples: int, seconds: float, step: int
    ) -> None:
        """Write a `validation` event with the metrics computed by `arignote train`."""
        distance = self.recorder.notes.get("consensus_distance")
        more = {}
        if distance is not None:
            more["consensus_distance"] = distance.last
        self.metrics(step, metrics, seconds=seconds, samples=samples, **more)

    def metrics(self, step: int, metrics: Mapping[str, float], **values: Any) -> None:
        """Write a `validation` event."""
        fields = {metric_field(name): value for name, value in metrics.items()}
        self.event("validation", step=step, **values, metrics=list(metrics), **fields)

    def summarize(
        self,
        *,
        validation: Mapping[str, float],
        not_saved: str = "",
        loading: dict[str, Any] | None = None,
        **results: Any,
    ) -> None:
        """Gather all workers' statistics and write the run's summary file.

        All ranks must call this.

        Args:
            not_saved: why the last step has no checkpoint; empty if it has one.
            loading: `Task.loading()` of this worker.
            results: the `status`, `steps`, `epochs` and `weights_sha256` of the summary.

        Raises:
            RunFolderError: the summary cannot be written.
        """
        recorder = self.recorder
        if loading is not None:
            # The recorder of a resumed run also counts the earlier parts, which are left out here.
            spent = {p: recorder.seconds[p] - self._seconds_before[p] for p in PHASES}
            loading = {
                **loading,
                "steps": recorder.steps - self._steps_before,
                "step_seconds": sum(spent.values()),
                "wait_seconds": spent["wait"],
            }
        own = {
            "seconds": dict(recorder.seconds),
            "samples": recorder.samples,
            "wire_bytes": recorder.wire_bytes,
            "exchanges": recorder.exchanges,
            "steps": recorder.steps,
            "notes": {name: asdict(note) for name, note in recorder.notes.items()},
            "loading": loading,
        }
        every = self.comm.allgather_object(own, "the summary of the run")
        if self._folder is None:
            return
        seconds = {p: sum(each["seconds"][p] for each in every) / len(every) for p in PHASES}
        samples = sum(each["samples"] for each in every)
        total = sum(seconds.values())
        summary = Summary(
            not_saved=not_saved,
            samples=samples,
            seconds=seconds,
            images_per_second=samples / total if total else 0.0,
            wire_bytes=sum(each["wire_bytes"] for each in every),
            exchanges=sum(each["exchanges"] for each in every),
            worker_steps=[each["steps"] for each in every],
            notes=_merge_notes([each["notes"] for each in every]),
            loading=loading_summary([each["loading"] for each in every if each["loading"]]),
            metrics={name: value for name, value in validation.items() if math.isfinite(value)},
            **results,
            **self._facts,
        )
        path = self._folder / SUMMARY_FILE
        # The summary is renamed into place, so that no reader sees half of it.
        temporary = path.with_suffix(".tmp")
        try:
            temporary.write_text(json.dumps(summary.model_dump(), indent=1) + "\n")
            temporary.replace(path)
        except OSError as error:
            saved = f"its last step was not saved ({not_saved})" if not_saved else "was saved"
            raise RunFolderError(
                f"the run has ended and {saved}, but Arignote could not write {path}: "
                f"{error.strerror}"
            ) from None

    def close(self) -> None:
        """Close the file; further events are ignored."""
        if self._file is not None:
            self._file.close()
            self._file = None


def _note_field(name: str) -> str:
    """Return the event field name for a rule's metric, adding a prefix if the name is reserved."""
    taken = ("loss", "learning_rate", "images_per_second", "wire_bytes", "own_steps", "exchanges")
    is_taken = name in taken or (name != "consensus_distance" and metric_field(name) != name)
    return f"note:{name}" if is_taken else name


def _mean(sums: dict[str, float], name: str) -> float:
    return sums[name] / sums["samples"] if sums["samples"] else math.nan


def _merge_notes(every: list[dict[str, dict[str, float]]]) -> dict[str, dict[str, float]]:
    """Return the mean and the maximum of each metric over all workers."""
    merged = {}
    for name in sorted({name for notes in every for name in notes}):
        notes = [notes[name] for notes in every if name in notes]
        merged[name] = {
            "mean": sum(n["total"] for n in notes) / sum(n["readings"] for n in notes),
            "max": max(n["largest"] for n in notes),
        }
    return merged
