"""Determine the root cause of a failed run from the failures that the hosts reported.

When one worker fails, all the others fail too, so most reports are only side effects.
"""

from __future__ import annotations

import signal
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from arignote.base import wording
from arignote.base.failure import LOST_LOADER, FailureReport, has_lost_peer
from arignote.launch_common.signals import killed_by
from arignote.ssh.tracebacks import error_in


class FailureKind(Enum):
    """The ways in which a worker, torchrun or the connection to a host can fail."""

    BROKE = auto()
    """The connection to a host was lost."""
    TORCHRUN_ENDED = auto()
    REPORTED = auto()
    """A worker wrote an error report."""
    CALLED_EXIT = auto()
    """The script called `sys.exit`, but its worker may still be waiting for the others."""
    ENDED = auto()
    """A worker exited with a nonzero code."""
    LEFT = auto()
    """A worker exited with code 0 while another waits for it in `init_process_group`."""


@dataclass(frozen=True)
class Failure:
    """A failure on one host, which may be the root cause or a side effect of another failure."""

    host: str
    how: FailureKind
    code: int = 1
    """The process's exit code, or the negated number of the signal that killed it."""
    rank: int | None = None
    report: FailureReport | None = None
    why: str = ""
    is_common: bool = False
    """Whether the workers on all hosts failed in the same way, so no single host is to blame."""
    outlived: int | None = None
    """The rank of a worker that exited successfully, if its absence caused this failure."""

    @property
    def error(self) -> str:
        """The one-line error message, or an empty string if it is unknown."""
        if self.why or self.report is None:
            return self.why
        message = self.report.message
        last = message.rstrip().rpartition("\n")[2]
        return last if self.report.expected else error_in(message) or last

    @property
    def is_unexplained(self) -> bool:
        """Whether a worker exited with a nonzero code and nothing is known about the reason."""
        has_exited = self.how in (FailureKind.ENDED, FailureKind.CALLED_EXIT) and self.code > 0
        return has_exited and not self.error and self.outlived is None

    @property
    def is_alone(self) -> bool:
        """Whether Arignote stopped the worker because it would have trained without the others."""
        return self.error.startswith(wording.ALONE)

    @property
    def is_effect(self) -> bool:
        """Whether the worker failed only because it lost contact with another worker."""
        if self.report is not None:
            return self.report.may_pass
        return self.how is FailureKind.ENDED and has_lost_peer(self.why)

    @property
    def may_pass(self) -> bool:
        """Whether the failure may be transient, so that a restart could help."""
        if self.report is not None:
            return self.report.may_pass
        return self.how in (FailureKind.BROKE, FailureKind.TORCHRUN_ENDED) or self.code < 0

    @property
    def exit_code(self) -> int:
        """The exit code for the launcher: the script's exit code if there is one, otherwise 1."""
        return self.code if self.code > 0 and self.how is not FailureKind.TORCHRUN_ENDED else 1

    def line(self) -> str:
        """Describe the failure in one line."""
        if self.report is not None and self.outlived is None:
            where = f" (worker {self.rank} on {self.host})"
            return self.error if self.is_common else self.error + where
        if self.how is FailureKind.BROKE:
            return self.why
        name = "a worker" if self.rank is None else f"worker {self.rank}"
        name = f"{'torchrun' if self.how is FailureKind.TORCHRUN_ENDED else name} on {self.host}"
        name = "the workers on every host" if self.is_common else name
        if self.how is FailureKind.LEFT:
            return (
                f"{name} exited with code 0 without joining the process group, while {self.why} in "
                "init_process_group"
            )
        if self.outlived is not None:
            how = "failed" if self.code > 0 else killed_by(-self.code)
            return f"{name} {how}, probably because {wording.call_too_many(self.outlived)}"
        if self.code > 0:
            ended = f"{name} exited with code {self.code}"
            return f"{ended}: {self.why}" if self.why else ended
        return f"{name} {killed_by(-self.code)}"


def first_cause(failures: Sequence[Failure], hosts: Collection[str] = ()) -> Failure:
    """Return the root cause among `failures`, which must be nonempty and in order of arrival.

    Args:
        hosts: all hosts of the run.
    """
    # A side effect may be reported before its cause, which comes from another host. So rank the
    # failures by kind, and use the order of arrival only to break ties.
    ranked = [(_weight(failure, failures[:index]), index) for index, failure in enumerate(failures)]
    cause = failures[min(ranked)[1]]
    if cause.may_pass or cause.is_effect or cause.code < 0:
        return cause
    if cause.is_alone:
        return replace(cause, is_common=True)
    alike = [failure for failure in failures if _is_alike(failure, cause, failures)]
    # A matching exit code is not enough, since one host may be reacting to another's error.
    errors = {failure.error for failure in alike if failure.how is not FailureKind.CALLED_EXIT}
    is_everywhere = len(hosts) > 1 and {failure.host for failure in alike} == set(hosts)
    is_common = is_everywhere and len(errors) == 1
    if cause.how is FailureKind.CALLED_EXIT and not is_common:
        own = [
            failure
            for failure in alike
            if failure.host == cause.host and failure.how is FailureKind.ENDED
        ]
        return replace(cause, rank=own[0].rank, why=own[0].why) if len(own) == 1 else cause
    # Prefer worker 0, because its output has already been shown.
    first = next((failure for failure in alike if failure.rank == 0), cause)
    return replace(first, is_common=is_common)


def _is_alike(failure: Failure, cause: Failure, failures: Sequence[Failure]) -> bool:
    if failure.code != cause.code or failure.is_effect:
        return False
    if cause.how is FailureKind.CALLED_EXIT:
        return failure.how in (FailureKind.CALLED_EXIT, FailureKind.ENDED) and not _is_told(
            failure, failures
        )
    is_own = failure.how is FailureKind.REPORTED or not _is_told(failure, failures)
    return failure.how is cause.how and is_own and failure.error == cause.error


def is_only_effect(failures: Sequence[Failure]) -> bool:
    """Return whether all failures so far may just be side effects of losing another worker."""
    cause = first_cause(failures)
    return cause.is_effect or cause.code == -signal.SIGABRT


def _weight(failure: Failure, earlier: Sequence[Failure]) -> int:
    """Score how likely a failure is to be a side effect. The lowest score is the root cause."""
    if failure.how is FailureKind.BROKE:
        return 0
    if failure.code < 0:
        # gloo and NCCL abort when they lose a peer. A worker may also abort for other reasons,
        # so an abort still ranks ahead of errors that are certainly side effects.
        return 3 if failure.code == -signal.SIGABRT else 0
    if failure.how is FailureKind.ENDED and _is_told(failure, earlier):
        return 5
    if failure.report is not None and LOST_LOADER.search(failure.report.message):
        return 2
    return 4 if failure.is_effect else 1


def _is_told(end: Failure, failures: Sequence[Failure]) -> bool:
    """Return whether a worker's exit is explained by an error report from the same host.

    Each host keeps only the first error report of its workers, so the ranks may differ.
    """
    return any(
        failure.host == end.host and failure.how is FailureKind.REPORTED for failure in failures
    )
