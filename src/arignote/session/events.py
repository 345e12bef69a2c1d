"""Record a custom training loop's progress in the event log, for `watch`, `report` and `--log`.

Only the summary is collective, so recording cannot change a script or make it hang.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from arignote.comm.notes import Notes, Topic
from arignote.engine.engine import Engine
from arignote.recorder.events import read_events, warn_if_replacing
from arignote.session.record import of_process

# This timeout is an estimate and was not measured.
_REPORT_SECONDS = 2.0
"""How long worker 0 waits for the others' timings; an asynchronous worker may have had no batch."""


class LoopEvents:
    """Writes the step, epoch and validation events of a training loop to the run directory.

    Attributes:
        samples: the number of samples that all workers have trained on; the caller updates it.
        weights_sha256: the hash of the weights when the script released or detached the module.
    """

    def __init__(self, folder: Path, engine: Engine, learning_rate: Callable[[], float]) -> None:
        self._folder = folder
        self._engine = engine
        self._learning_rate = learning_rate
        self._log = engine.events
        self._rule = engine.rule
        self._comm = engine.rule.comm
        self._epochs = 0
        self.samples = 0.0
        self.weights_sha256 = ""
        self._attached_at = time.monotonic()
        self._metrics: dict[str, float] = {}
        """The results of the last validation."""
        self._losses: dict[str, tuple[Any, int]] = {}
        """The sum and the number of the losses since the last event of each kind."""
        self._last: dict[str, tuple[int, float]] = {}
        """The step and sample counts at the last event of each kind; empty when not logging."""
        self._notes = Notes(self._comm, Topic.PHASES)
        recorded, of_process.recorded = of_process.recorded, {}
        self._steps_before = recorded.get("step", 0)
        """Worker 0's steps before the switch to `trickle`, which the rule has not counted."""
        self._log.earlier_seconds = recorded.get("seconds", {})

    @property
    def _steps(self) -> int:
        return int(self._steps_before + self._rule.steps)

    def begin(self) -> None:
        """Log the start of training once, in the first step, after any checkpoint is loaded."""
        if self._last:
            return
        steps = self._steps
        events = []
        if self._comm.rank == 0:
            events = read_events(self._folder)
        if not steps:
            warn_if_replacing(self._folder, events)
        # A resumed run takes its epoch and its samples from the last event of its step.
        before: dict[str, Any] = {}
        if steps > 0:
            for event in events:
                if event.get("step") == steps and "samples_done" in event:
                    before = event
        self._epochs = before.get("epoch", 0)
        samples = before.get("samples_done", 0)
        self._last = dict.fromkeys(("step", "epoch"), (steps, samples))
        if self._comm.rank == 0:
            self._folder.mkdir(parents=True, exist_ok=True)
        self._log.open()
        self._log.begin(samples, self._attached_at, steps=steps, epoch=self._epochs, epochs=None)
        self.samples += samples
        if self._metrics and not steps:
            self.validation(self._metrics)

    def add_loss(self, loss: Any) -> None:
        """Add the loss of a batch. A tensor stays on its device until an event needs it."""
        if self._comm.rank != 0:
            return
        for kind in ("step", "epoch"):
            total, count = self._losses.get(kind, (0.0, 0))
            self._losses[kind] = total + loss, count + 1

    def step(self, *, now: bool = False) -> None:
        """Log the latest step, if it is new, when an event is due. Set `now` to log it early."""
        if self._has_stepped("step"):
            if self._last["step"][0] == self._steps_before > 0 and not self._last["step"][1]:
                self._count_earlier_samples()
            self._log.step(self._steps, self.samples, lambda: self._values("step"), now=now)

    def _count_earlier_samples(self) -> None:
        """Estimate how many samples were trained on before the switch to `trickle`."""
        earlier = self._steps_before * self.samples / self._rule.steps
        self.samples += earlier
        self._last["step"] = self._steps_before, earlier
        self._log.last_consumed = earlier

    def epoch(self) -> None:
        """Log the end of an epoch."""
        if not self._has_stepped("epoch"):
            # The script iterated over the data without training on it.
            self.samples = self._last["epoch"][1] if self._last else 0.0
            return
        self._epochs += 1
        self.step(now=True)
        values = self._values("epoch")
        seconds = self._rule.recorder.take_seconds()
        if self._comm.rank:
            self._notes.send([0], [self._rule.steps, seconds])
        else:
            self._log.epoch(seconds=[seconds, *self._others()], step=self._steps, **values)

    def _others(self) -> list[dict[str, float]]:
        """Collect the other workers' per-phase timings for this epoch, waiting only briefly."""
        found: dict[int, dict[str, float]] = {}
        deadline = time.monotonic() + _REPORT_SECONDS
        while len(found) < self._comm.size - 1 and time.monotonic() < deadline:
            time.sleep(0.0002)
            for source, note in self._notes.arrived("the phases of an epoch"):
                step, seconds = note.value
                # Drop late reports from an earlier epoch. Asynchronous workers have no common step
                # count, so all their reports are accepted.
                if step == self._rule.steps or self._rule.options.asynchronous:
                    found[source] = seconds
        return [found.get(rank, {}) for rank in range(1, self._comm.size)]

    def validation(self, metrics: Mapping[str, float]) -> None:
        """Log validation metrics, deferring any that arrive before the first step."""
        self._metrics = self._metrics | dict(metrics)
        self.step(now=True)
        self._log.metrics(self._steps, metrics)

    def _has_stepped(self, kind: str) -> bool:
        return kind in self._last and self._last[kind][0] != self._steps

    def _values(self, kind: str) -> dict[str, Any]:
        """Return the fields of the next `kind` event, and reset its sample and loss counters."""
        _, samples_before = self._last[kind]
        self._last[kind] = (self._steps, self.samples)
        total, count = self._losses.pop(kind, (0.0, 0))
        return {
            "epoch": self._epochs,
            "samples": round(self.samples - samples_before),
            "samples_done": round(self.samples),
            "loss": float(total) / count if count else None,
            "learning_rate": self._learning_rate(),
        }

    def close(self) -> None:
        """Log the last step and the summary after the rule finishes. All ranks must call this."""
        what = "the summary of the run"
        self._notes.close(what)
        if any(self._comm.allgather_object(bool(self._last), what)):
            self.begin()
            self.step(now=True)
            self._log.summarize(
                status="stopped" if self._engine.stopping else "finished",
                steps=max(self._steps, self._rule.recorder.steps),
                epochs=self._epochs,
                validation=self._metrics,
                weights_sha256=self.weights_sha256,
            )
        # An unfinished loop over the data may still be closed after this.
        self._last.clear()
        self._log.close()
