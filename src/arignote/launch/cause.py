"""Determine the root cause of a run's termination from what the supervisor observed.

One failure brings down all workers, so most errors from the workers and the MPI launcher are only
side effects. We need the root cause both to report it and to decide on a restart, which helps if a
worker was killed but would only repeat an error in the script.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from arignote.base import control
from arignote.base.failure import FailureReport
from arignote.launch.flavors.base import Death

_KILLED_EXIT_CODE = 128 + signal.SIGKILL


class EndKind(Enum):
    """The ways in which a worker process can terminate early."""

    DIED = auto()
    """A signal killed it, or its code called `os._exit`."""
    EXITED = auto()
    """Its script called `sys.exit`."""
    FAILED = auto()
    """The script printed an error on a remote host."""
    LOST = auto()
    """Other processes noticed that the worker is gone."""


@dataclass(frozen=True)
class WorkerEnd:
    """Describes how a worker terminated, as recorded by a marker file."""

    how: EndKind
    death: Death | None = None
    """The worker's rank and the signal, if it died."""
    exit_code: int | None = None
    """The argument of `sys.exit`, if it exited."""

    @classmethod
    def from_mark(cls, name: str) -> WorkerEnd | None:
        """Parse a marker file's name, or return None if it does not report a worker's exit."""
        if name.startswith(control.DIED):
            rank, number = name.removeprefix(control.DIED).split("-")
            return cls(EndKind.DIED, death=Death(int(number), rank=int(rank)))
        if name.startswith(control.STATUS):
            return cls(EndKind.EXITED, exit_code=int(name.removeprefix(control.STATUS)))
        how = {control.FAILED: EndKind.FAILED, control.LOST: EndKind.LOST}.get(name)
        return None if how is None else cls(how)


@dataclass(frozen=True)
class RunEnd:
    """Observations about how the MPI launcher (or the only worker, without MPI) exited."""

    exit_code: int
    """The MPI launcher's exit code, which is negative if a signal killed it."""
    by_itself: bool = True
    """Whether the MPI launcher exited before the supervisor terminated it."""
    has_launcher: bool = True
    named: Death | None = None
    """The process that the MPI launcher's messages name as killed."""
    names_first_failure: bool = False
    """Whether this MPI launcher never names a process that it has killed itself."""
    report: FailureReport | None = None
    """The first error that a worker reported in the control directory."""
    asked_to_stop: bool = False
    script_joined: bool = False
    """Whether the workers run a user's script and have joined, so it may have set the exit code."""
    workers_vanished: bool = False
    """Whether this host's fork server lost all its workers before the run was over."""


@dataclass(frozen=True)
class Cause:
    """Why a run ended. After a success or an unexplained failure, it has only an exit code."""

    exit_code: int
    death: Death | None = None
    report: FailureReport | None = None
    by_script: bool = False
    """Whether the script ended the run, with `sys.exit` or an error that it has printed."""


def find_cause(workers: Sequence[WorkerEnd], run: RunEnd) -> Cause:
    """Return the root cause of the run's termination, ignoring follow-on failures.

    Args:
        workers: the workers that ended early, the earliest first.
    """
    first = workers[0].how if workers else None
    if run.names_first_failure and run.named is not None and run.named.signal:
        # Other workers may have reacted to the MPI launcher's cleanup before its message arrived.
        first = EndKind.LOST
    by_script = first in (EndKind.EXITED, EndKind.FAILED)
    if by_script:
        # The deaths that follow are the MPI launcher's clean-up.
        exit_code, death = _exit_code_of_script(workers, run), None
    else:
        exit_code, death = run.exit_code, _death(workers, run, is_lost=first is EndKind.LOST)

    # SIGTERM is how the MPI launcher ends the others after a report.
    has_other_cause = by_script or (death is not None and death.signal != signal.SIGTERM)
    report_is_effect = has_other_cause and run.report is not None and run.report.follows_death
    return Cause(exit_code, death, None if report_is_effect else run.report, by_script)


def _exit_code_of_script(workers: Sequence[WorkerEnd], run: RunEnd) -> int:
    """Return the code of the first `sys.exit`, since mpirun may report another worker's code."""
    if run.exit_code == 0:
        return 0
    codes = (worker.exit_code for worker in workers if worker.exit_code is not None)
    return next(codes, max(run.exit_code, 1))


def _death(workers: Sequence[WorkerEnd], run: RunEnd, *, is_lost: bool) -> Death | None:
    """Identify the process that was killed, using the most precise information available."""
    for worker in workers:
        if worker.death is not None:
            return worker.death
    if run.named is not None:
        return run.named
    if run.exit_code < 0 and run.by_itself and not run.asked_to_stop:
        return Death(-run.exit_code, launcher=run.has_launcher)
    # If a worker is killed right after it starts, Open MPI's exit code is the only evidence.
    code_is_explained = run.script_joined or run.asked_to_stop or run.report is not None
    if run.exit_code == _KILLED_EXIT_CODE and not code_is_explained:
        return Death(signal.SIGKILL)
    if is_lost or (run.workers_vanished and not run.by_itself):
        return Death(None)
    return None
