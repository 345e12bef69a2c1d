"""The result that the MPI supervisor returns once all processes of a run have exited."""

from __future__ import annotations

from dataclasses import dataclass

from arignote.base import failure
from arignote.launch.flavors.base import Death


@dataclass
class Outcome:
    """How the processes of a run ended."""

    exit_code: int
    asked_to_stop: int = 0
    """The stop signal that the launcher received, or 0."""
    report: failure.FailureReport | None = None
    """The error of the worker that failed first."""
    death: Death | None = None
    """A process that was killed from outside."""
    overdue: bool = False
    """The workers did not all join in time."""
    missing: str = ""
    """The workers that never began to join, as in `worker 1, worker 3`. Single-host runs only."""
    cut_short: bool = False
    """Whether the launcher killed the workers because it was asked to stop."""
    loaded: bool = False
    """Whether a worker has called `arignote.load`."""
    copied: bool = False
    """Whether a worker has taken an in-memory snapshot with `arignote.snapshot`."""
    taken_over: bool = False
    """Whether a DDP module has trained with the rule of `arignote run --rule`."""
    weights_agree: bool | None = None
    """Whether the workers' final weights match. None unless the script exchanged tensors itself."""
    divided: bool = False
    """Whether `--shares` has changed how the script's batches are split among the workers."""
    joined: bool = False
    """Whether all workers had joined, in which case the event log lists them."""
    ended_at: float = 0.0
    """The Unix time at which the MPI launcher exited or the supervisor began to terminate it."""
