"""The first cause of a run's end: a pure function of the hosts' failures, in their order.

One failure makes all other workers fail, so most of what we hear is only its effect.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from arignote.base.failure import Report
from arignote.launch.signals import killed_by


class How(Enum):
    """The kinds of failure."""

    BROKE = auto()
    """The connection to a host has ended."""
    TORCHRUN_ENDED = auto()
    REPORTED = auto()
    """A worker has written a `Report`."""
    CALLED_EXIT = auto()
    """A script has called `sys.exit`, and its worker may still wait for the others."""
    ENDED = auto()
    """A worker has ended with another code than 0."""


@dataclass(frozen=True)
class Failure:
    """One failure on one host, which may be the cause or only an effect."""

    host: str
    how: How
    code: int = 1
    """The process's exit code, or the negative number of the signal that has killed it."""
    rank: int | None = None
    report: Report | None = None
    why: str = ""

    @property
    def may_pass(self) -> bool:
        """Whether a restart can help. After an error of the script, it cannot."""
        if self.report is not None:
            return self.report.may_pass
        return self.how in (How.BROKE, How.TORCHRUN_ENDED) or self.code < 0

    @property
    def exit_code(self) -> int:
        """The launcher's exit code, which is the script's own, or else 1."""
        return self.code if self.code > 0 and self.how is not How.TORCHRUN_ENDED else 1

    def line(self) -> str:
        """Describe the failure in one line."""
        if self.report is not None:
            last = self.report.message.rstrip().rpartition("\n")[2]
            return f"{last} (worker {self.rank} on {self.host})"
        if self.how is How.BROKE:
            return self.why
        name = "a worker" if self.rank is None else f"worker {self.rank}"
        name = f"{'torchrun' if self.how is How.TORCHRUN_ENDED else name} on {self.host}"
        if self.code > 0:
            return f"{name} has ended with the exit code {self.code}{self.why and f': {self.why}'}"
        return f"{name} {killed_by(-self.code)}"


def first_cause(failures: Sequence[Failure]) -> Failure:
    """Return the failure that explains the others; `failures` must not be empty."""
    ranked = [(_weight(one, failures[:index]), index) for index, one in enumerate(failures)]
    cause = failures[min(ranked)[1]]
    if cause.how in (How.CALLED_EXIT, How.ENDED) and cause.code > 0:
        alike = [one for one in failures if one.how is How.ENDED and one.code == cause.code]
        if cause.how is How.CALLED_EXIT:
            own = [one.rank for one in alike if one.host == cause.host]
            return replace(cause, rank=own[0] if len(own) == 1 else None)
        # Before the workers have met, all make the same mistake, and worker 0's text is shown.
        return next((one for one in alike if one.rank == 0 and not _is_told(one, failures)), cause)
    return cause


def is_only_effect(failures: Sequence[Failure]) -> bool:
    """Return whether the workers have only noticed that another one is gone."""
    report = first_cause(failures).report
    return report is not None and report.may_pass


def _weight(failure: Failure, earlier: Sequence[Failure]) -> int:
    """Return 0 for a failure that no other one can cause, and more for a likelier effect."""
    if failure.how is How.BROKE:
        return 0
    # gloo and NCCL abort when a peer is gone.
    if failure.code < 0 and failure.code != -signal.SIGABRT:
        return 0
    if failure.how is How.ENDED and _is_told(failure, earlier):
        return 3
    return 2 if failure.report is not None and failure.report.may_pass else 1


def _is_told(end: Failure, failures: Sequence[Failure]) -> bool:
    """Return whether a report explains a worker's end.

    A host only keeps the first report of its workers, which stands for the later ones.
    """
    return any(one.host == end.host and one.how is How.REPORTED for one in failures)
