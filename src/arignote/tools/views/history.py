"""Reconstruct a run's history from its event log, for the `plot`, `report` and `watch` commands."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple

from arignote.base.errors import UserError
from arignote.recorder.events import EVENTS_FILE, stream_events
from arignote.recorder.phases import PHASES
from arignote.tools.views.series import Event as Event
from arignote.tools.views.series import Series

_MOST_NOTES = 1000
_WITH_WORKERS = 100
"""The number of most recent epochs that keep their per-worker timings."""


@dataclass
class Note:
    """A timestamped message about a fault, warning or configuration change during a run."""

    elapsed: float
    """Seconds since the run began, as in `History`."""
    kind: Literal["fault", "warning", "change"]
    text: str


class HostShare(NamedTuple):
    """A table row for one host: its name, worker count, share of waiting time and GPU memory."""

    name: str
    workers: str
    waiting: str
    memory: str
    """The peak memory use of the host's fullest GPU, or an empty string without a GPU."""

    @classmethod
    def of(cls, host: Event) -> HostShare:
        """Build a table row from one host's entry in a `hosts` event."""
        used, capacity = host["gpu_bytes"], host["gpu_capacity"]
        memory = f"{size(used)} of {size(capacity)}" if capacity else ""
        return cls(
            str(host["name"]), f"{host['workers']:d}", f"{host['waiting_share']:.0%}", memory
        )


HOST_HEADINGS = HostShare("host", "workers", "share of waiting", "peak GPU memory")


class History:
    """The events of one run, grouped by type and annotated with the training progress.

    Step, epoch and validation events are annotated with these values:

    - `epoch`: the number of completed epochs, which is fractional during an epoch;
    - `elapsed`: seconds since the run began, without the pauses between a stop and a resume;
    - `sent`: bytes that worker 0 has sent.

    If steps are repeated after a worker failure, only the repeated steps are kept.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.begin: Event = {}
        """The most recent `begin` event, or an empty dict before training begins."""
        self.steps = Series(("loss", "learning_rate"), _loss)
        self.epochs = Series(("loss",), lambda e: {"samples": e.get("samples", 0), **e["seconds"]})
        self.validations = Series(("loss", "accuracy"), lambda event: {})
        self.facts: dict[str, Event] = {}
        """The most recent event of each remaining type, keyed by event type."""
        self.notes: list[Note] = []
        """Restarts, warnings, and changes of the workers or settings."""
        self.notes_left_out = 0
        """The number of notes that were dropped from the middle of a very long list."""
        self.last: Event = {}
        """The newest event."""
        self._change: Note | None = None
        """The note about the restart or resize in progress, or None once training continues."""
        self._began_at = 0.0
        """When the run would have begun if it had never been stopped and resumed."""
        self._sent_before = 0
        """The offset that turns worker 0's current byte counter into a total for the whole run."""

    @property
    def status(self) -> str:
        """The run's status: `finished`, `stopped`, `failed` or `running`.

        Only scripts report `failed`. A run that was killed still appears as `running`.
        """
        return str(self.last["status"]) if self.last.get("event") == "end" else "running"

    @property
    def samples_per_epoch(self) -> int:
        """The number of samples in the last completed epoch, or the dataset size if unknown."""
        counted = self.epochs[-1].get("samples", 0) if self.epochs else 0
        return int(counted or self.begin.get("train_size", 1))

    @property
    def is_own_loop(self) -> bool:
        """Whether the run uses a custom training loop, whose number of epochs is unknown."""
        return self.begin.get("epochs", 0) is None

    @property
    def counts_samples(self) -> bool:
        """Whether the run recorded sample counts. Custom loops need a sharded loader for this."""
        return bool(self.newest.get("samples_done", True))

    @property
    def counts_bytes(self) -> bool:
        """Whether the run recorded how many bytes it sent.

        Very short runs in format 1 of the event log did not record this.
        """
        return "wire_bytes" in self.newest or not self.newest["step"]

    @property
    def hosts(self) -> list[HostShare]:
        """One table row per host, from the most recent `hosts` event of a training script."""
        return [HostShare.of(host) for host in self.facts.get("hosts", {}).get("hosts", ())]

    @property
    def sender(self) -> str:
        """A label for the source of the run's recorded network traffic, such as `worker 0`."""
        return str(self.begin.get("sender", "worker 0"))

    @property
    def sample_name(self) -> str:
        """The unit in which throughput is measured, such as `images`, `samples` or `steps`."""
        return str(self.begin.get("sample_name", "samples")) if self.counts_samples else "steps"

    @property
    def has_loss(self) -> bool:
        """Whether any loss was recorded. Unmodified training scripts do not report their loss."""
        series = self.steps, self.epochs, self.validations
        return any(event.get("loss") is not None for events in series for event in events)

    @property
    def mean_speed(self) -> float:
        """The mean throughput of the run in samples or steps per second, or 0 if it is unknown."""
        samples, by_phase = self.spent
        seconds = sum(by_phase.values())
        return (samples if self.counts_samples else self.newest["step"]) / seconds if seconds else 0

    def speeds(self, kept: Sequence[int]) -> list[float | None]:
        """Return the throughput at each of the given indices of `steps`, or None where unknown."""
        if self.counts_samples:
            return [self.steps[index]["images_per_second"] or None for index in kept]
        pairs = ((self.steps[max(index - 1, 0)], self.steps[index]) for index in kept)
        spans = ((new["step"] - old["step"], new["elapsed"] - old["elapsed"]) for old, new in pairs)
        return [steps / seconds if seconds > 0 else None for steps, seconds in spans]

    @property
    def newest(self) -> Event:
        """The most recent step or epoch event, or an event filled with zeros if there is none."""
        nothing = {"step": 0, "epoch": 0.0, "elapsed": 0.0, "sent": 0}
        return max(self.steps[-1:] + self.epochs[-1:], key=lambda e: e["step"], default=nothing)

    @property
    def spent(self) -> tuple[float, dict[str, float]]:
        """The total number of samples and the seconds spent in each phase, over completed epochs.

        DDP scripts never report epochs. Without any epoch, the totals come from the latest step.
        """
        if self.epochs:
            return self.epochs.total("samples"), {name: self.epochs.total(name) for name in PHASES}
        seconds = self.newest.get("seconds", {})
        return self.newest.get("samples_done", 0), {name: seconds.get(name, 0) for name in PHASES}

    def add(self, event: Event) -> None:
        """Add the next event from the run's event log to the history."""
        if event["event"] == "end" and self.is_own_loop:
            # The launcher writes this event, and its clock may differ from worker 0's clock.
            event["time"] = self.last["time"]
        kind, now = event["event"], event["time"]
        if not self.last:
            self._began_at = now
        elif kind == "start" and self.last["event"] not in ("restart", "resize"):
            self._began_at += now - self.last["time"]
        event["elapsed"] = now - self._began_at
        if kind == "begin":
            self._begin(event)
        elif kind in ("step", "epoch"):
            event["sent"] = self._sent_before + event.get("wire_bytes", 0)
            if kind == "epoch" and len(self.epochs) > _WITH_WORKERS:
                self.epochs[-_WITH_WORKERS].pop("worker_seconds", None)
            (self.steps if kind == "step" else self.epochs).add(event)
        elif kind == "validation":
            # If a run ended mid-epoch, its validation falls between two events, so extrapolate.
            near = self.newest
            part = event["step"] / near["step"] if near["step"] else 1.0
            event["epoch"], event["sent"] = near["epoch"] * part, near["sent"] * part
            event["samples_done"] = near.get("samples_done")
            self.validations.add(event)
        else:
            self.facts[kind] = event
            if kind in ("restart", "resize"):
                since = (event.get("ended_at") or now) - self._began_at
                text = event.get("reason") or f"{event['before']} -> {event['workers']} workers"
                self._change = Note(since, "fault" if kind == "restart" else "change", text)
                self.notes.append(self._change)
            elif kind == "warning":
                self.notes.append(Note(event["elapsed"], "warning", event["message"]))
            elif kind == "resume" and self._change is None:
                changes = "; ".join(event["changes"]) or "same settings and workers"
                text = f"resumed from {event['checkpoint']}: {changes}"
                self.notes.append(Note(event["elapsed"], "change", text))
        if len(self.notes) > _MOST_NOTES:
            del self.notes[_MOST_NOTES // 2]
            self.notes_left_out += 1
        self.last = event

    def _begin(self, event: Event) -> None:
        done = event.get("steps", 0)
        for events in (self.steps, self.epochs, self.validations):
            while events and (events[-1]["step"] > done or not done):
                events.pop()
        if self.begin and not done and self._change is None:
            # A new run has started in the same directory.
            self._began_at, event["elapsed"], self.notes = event["time"], 0.0, []
            self.notes_left_out = 0
        self.facts.pop("hosts", None)
        # After the number of workers changes, the counter includes the bytes that all workers sent.
        counted = event.get("wire_bytes", 0) if self.counts_bytes else 0
        self._sent_before = self.newest["sent"] - counted
        self.begin = event
        if self._change is not None:
            seconds = event["elapsed"] - self._change.elapsed
            # We cannot know from which step a script resumes when it loads its own checkpoint.
            how = "restarted its step count" if self.is_own_loop and not done else ""
            self._change.text += f"; the run {how or f'resumed from step {done:,}'}"
            self._change.text += f" after {seconds:.1f} s"
            self._change = None


def _loss(event: Event) -> dict[str, float]:
    return {} if event["loss"] is None else {"loss": event["loss"], "losses": 1}


def require_run(run_folder: Path) -> None:
    """Raise a UserError if `run_folder` is not a run directory."""
    if not (run_folder / EVENTS_FILE).is_file():
        raise UserError(
            f"{run_folder} is not a run directory, because it has no {EVENTS_FILE}. Note that "
            "`arignote run` only creates a run directory if you pass --out."
        )


def read_histories(run_folders: Sequence[Path]) -> list[History]:
    """Read the history of each run, named after its directory (or its path if names collide).

    Raises:
        UserError: one of the paths is not a run directory.
    """
    for folder in run_folders:
        require_run(folder)
    names = [folder.resolve().name for folder in run_folders]
    histories = []
    for folder, name in zip(run_folders, names, strict=True):
        history = History(name if names.count(name) == 1 else str(folder))
        for event in stream_events(folder):
            history.add(event)
        histories.append(history)
    return histories


@contextmanager
def refuse_damage(run_folders: Sequence[Path]) -> Iterator[None]:
    """Convert the exceptions that a corrupted event log can cause into a UserError."""
    wrong = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError, RuntimeWarning)
    try:
        with warnings.catch_warnings():
            # NumPy only warns about infinite values, so turn its warnings into errors.
            warnings.simplefilter("error", RuntimeWarning)
            yield
    except wrong as error:
        places = ", ".join(str(folder / EVENTS_FILE) for folder in run_folders)
        raise UserError(
            f"{places} contains corrupted events ({error!r}). Remove the corrupted lines and try "
            "again."
        ) from None


def size(count: float) -> str:
    """Format a number of bytes, such as `512 B` or `1.25 GB`."""
    units = ["B", "kB", "MB", "GB", "TB"]
    while count >= 999.5 and len(units) > 1:
        count /= 1000
        units.pop(0)
    return f"{count:.3g} {units[0]}"


def rate(per_second: float) -> str:
    """Format a speed, such as `0.125`, `2.5` or `1,250`."""
    return f"{per_second:,.0f}" if per_second >= 100 else f"{per_second:.3g}"


def duration(seconds: float) -> str:
    """Format a time, such as `4.2 s`, `42 s`, `3 min 07 s` or `2 h 15 min`."""
    if seconds < 60:
        return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02} s"
    return f"{minutes // 60} h {minutes % 60:02} min"
