"""Detect workers that run at different speeds, and suggest an uneven batch split (`--shares`).

Each worker times its first steps, excluding communication, and sends one short message to worker 0.
The message is non-blocking, so it adds no synchronization between the workers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from statistics import median, quantiles
from typing import NamedTuple

from arignote.comm.base import Communicator
from arignote.comm.notes import Notes, Topic
from arignote.config.shares import fastest_counts, ratio_text
from arignote.recorder.phases import Recorder

_WARM_UP_STEPS = 4
_LEAST_STEPS = 10
_KEPT_STEPS = 1000
_LEAST_SECONDS = 5.0
"""The minimum time to measure. In shorter runs, timings are unreliable and speed matters little."""
_LEAST_GAIN = 1.1


class SpeedReport(NamedTuple):
    """One worker's batch size and step timings, which it sends to worker 0."""

    parameters: float
    """The model's parameter count, used to discard late reports about an earlier model."""
    batch: float
    step_seconds: float
    """The median step time, including time spent waiting."""
    quick: float
    usual: float
    slow: float
    """`quick`, `usual` and `slow` are the quartiles of the loading and compute time per step."""


def advice(reports: Sequence[SpeedReport], option: Callable[[str], str]) -> str:
    """Return a message that suggests an uneven batch split, or "" if it would gain little."""
    if not all(one.batch >= 1 and one.usual > 0 for one in reports):
        return ""
    speeds = [one.batch / one.usual for one in reports]
    counts = fastest_counts(round(sum(one.batch for one in reports)), speeds)
    factors = [(one, count / one.batch) for one, count in zip(reports, counts, strict=True)]
    slowest = max(reports, key=lambda one: one.usual)
    exchange = max(0.0, slowest.step_seconds - slowest.usual)
    gain = (slowest.usual + exchange) / (max(one.usual * by for one, by in factors) + exchange)
    # To rule out noise, slow steps with the new split must beat fast steps with the current one.
    is_clear = max(one.slow * by for one, by in factors) < slowest.quick
    if gain < _LEAST_GAIN or not is_clear:
        return ""
    slow_rank, fast_rank = speeds.index(min(speeds)), speeds.index(max(speeds))
    return (
        f"worker {slow_rank} runs at {min(speeds) / max(speeds):.0%} of the speed of worker "
        f"{fast_rank}. Use {option(ratio_text(counts))} to give faster workers larger batches, "
        f"which could make training up to {gain:.2f} times as fast. Larger batches need more "
        "memory."
    )


class SpeedWatch:
    """Times a worker's first steps, so that worker 0 can compare the speeds of all workers.

    Args:
        option: formats the option with which the user would set a given batch split.

    Attributes:
        batch: the batch size, if it differs from the number of samples per step.
        other_waits: returns the total waiting time that the recorder has counted as computation.
    """

    def __init__(
        self, comm: Communicator, recorder: Recorder, parameters: int, option: Callable[[str], str]
    ) -> None:
        self._comm = comm
        self._recorder = recorder
        self._parameters = parameters
        self._option = option
        self.batch = 0.0
        self.other_waits: Callable[[], float] = lambda: 0.0
        self._count = 0
        self._steps: deque[tuple[float, float, float]] = deque(maxlen=_KEPT_STEPS)
        self._total = 0.0
        self._busy = 0.0
        self._watched_seconds = 0.0
        self._reports: dict[int, SpeedReport] = {}
        self._notes = Notes(comm, Topic.SPEED)
        # If workers share CPU cores, their individual speeds are meaningless.
        self._is_done = comm.size == 1 or comm.oversubscribed

    def after_step(self, samples: float) -> str:
        """Record a step's timing, and return advice on the batch split if any is due.

        Advice is returned at most once, on worker 0. Otherwise the result is an empty string.
        """
        if self._is_done:
            return ""
        if len(self._steps) < _LEAST_STEPS or self._watched_seconds < _LEAST_SECONDS:
            self._note(self.batch or samples)
            return ""
        comm = self._comm
        if comm.rank > 0:
            self._notes.send([0], [float(number) for number in self._report()])
            self._is_done = True
            return ""
        for source, note in self._notes.arrived("the speed of a worker"):
            report = SpeedReport(*note.value)
            if report.parameters == self._parameters:
                self._reports[source] = report
        if len(self._reports) < comm.size - 1:
            return ""
        self._is_done = True
        others = [self._reports[rank] for rank in comm.others]
        return advice([self._report(), *others], self._option)

    def _note(self, batch: float) -> None:
        seconds = self._recorder.seconds
        total = sum(seconds.values())
        busy = seconds["calc"] + seconds["wait"] - self.other_waits()
        self._count += 1
        if self._count > _WARM_UP_STEPS:
            self._steps.append((batch, total - self._total, busy - self._busy))
            self._watched_seconds += total - self._total
        self._total = total
        self._busy = busy

    def _report(self) -> SpeedReport:
        batches, totals, busy = zip(*self._steps, strict=True)
        return SpeedReport(self._parameters, median(batches), median(totals), *quantiles(busy))
