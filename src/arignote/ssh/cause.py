"""The first cause of a run's end: a pure function of the hosts' failures, in their order.

One failure makes all other workers fail, so most of what we hear is only its effect.
"""

from __future__ import annotations

import signal
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from arignote.base import wording
from arignote.base.failure import LOST_LOADER, Report, has_lost_peer
from arignote.launch_common.signals import killed_by
from arignote.ssh.tracebacks import error_in


class FailureKind(Enum):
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
    LEFT = auto()
    """A worker has ended with 0, and another waits for it in `init_process_group`."""


@dataclass(frozen=True)
class Failure:
    """One failure on one host, which may be the cause or only an effect."""

    host: str
    how: FailureKind
    code: int = 1
    """The process's exit code, or the negative number of the signal that has killed it."""
    rank: int | None = None
    report: Report | None = None
    why: str = ""
    is_common: bool = False
    """Whether the workers of all hosts have failed in this way, so that no host is to blame."""
    outlived: int | None = None
    """The rank of a worker that had ended well, if this one has failed for its absence."""

    @property
    def error(self) -> str:
        """The line that names the error; empty if we know none."""
        if self.why or self.report is None:
            return self.why
        message = self.report.message
        last = message.rstrip().rpartition("\n")[2]
        return last if self.report.expected else error_in(message) or last

    @property
    def is_alone(self) -> bool:
        """Whether we have stopped a worker that would train without the others."""
        return self.error.startswith(wording.ALONE)

    @property
    def is_effect(self) -> bool:
        """Whether the worker has only noticed that another one is gone."""
        if self.report is not None:
            return self.report.may_pass
        return self.how is FailureKind.ENDED and has_lost_peer(self.why)

    @property
    def may_pass(self) -> bool:
        """Whether a restart can help. After an error of the script, it cannot."""
        if self.report is not None:
            return self.report.may_pass
        return self.how in (FailureKind.BROKE, FailureKind.TORCHRUN_ENDED) or self.code < 0

    @property
    def exit_code(self) -> int:
        """The launcher's exit code, which is the script's own, or else 1."""
        return self.code if self.code > 0 and self.how is not FailureKind.TORCHRUN_ENDED else 1

    def line(self) -> str:
        """Describe the failure in one line."""
        if self.report is not None:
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
    """Return the failure that explains the others; `failures` must not be empty.

    Args:
        hosts: all hosts of the run.
    """
    # The news of an effect may overtake that of its cause, which comes from another host. So the
    # kind of a failure decides, and the order of arrival only breaks ties.
    ranked = [(_weight(failure, failures[:index]), index) for index, failure in enumerate(failures)]
    cause = failures[min(ranked)[1]]
    if cause.may_pass or cause.is_effect or cause.code < 0:
        return cause
    if cause.is_alone:
        return replace(cause, is_common=True)
    alike = [failure for failure in failures if _is_alike(failure, cause, failures)]
    # The same exit code alone may be the answer of one host to the error of another.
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
    # Worker 0's text has been shown already, so it stands for the others.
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
    """Return whether the workers may only have noticed that another one is gone."""
    cause = first_cause(failures)
    return cause.is_effect or cause.code == -signal.SIGABRT


def _weight(failure: Failure, earlier: Sequence[Failure]) -> int:
    """Return 0 for a failure that no other one can cause, and more for a likelier effect."""
    if failure.how is FailureKind.BROKE:
        return 0
    if failure.code < 0:
        # gloo and NCCL abort when a peer is gone. But a worker may also abort by itself, so this
        # still comes before the errors that are surely effects.
        return 3 if failure.code == -signal.SIGABRT else 0
    if failure.how is FailureKind.ENDED and _is_told(failure, earlier):
        return 5
    if failure.report is not None and LOST_LOADER.search(failure.report.message):
        return 2
    return 4 if failure.is_effect else 1


def _is_told(end: Failure, failures: Sequence[Failure]) -> bool:
    """Return whether a report explains a worker's end.

    A host only keeps the first report of its workers, which stands for the later ones.
    """
    return any(
        failure.host == end.host and failure.how is FailureKind.REPORTED for failure in failures
    )
