"""Replace Lightning's blocking per-batch SIGTERM broadcast with an asynchronous vote.

Within `fit`, we hide the signal from the Trainer until the batch that the workers have agreed on
(`comm/stop_vote.py`). That batch's hooks see `received_sigterm` on all workers, and Lightning stops
after it. The vote does not use the GPU, so it does not force a GPU synchronization.
"""

from __future__ import annotations

import time
from functools import cache, partial
from typing import TYPE_CHECKING, NamedTuple

from arignote.base.internals.ddp import Collective
from arignote.base.internals.lightning import replace_sigterm_check
from arignote.drop_in.groups import process_group
from arignote.drop_in.tracking import collectives
from arignote.session.record import of_process

if TYPE_CHECKING:
    from arignote.comm.notes import Notes
    from arignote.comm.stop_vote import StopVote

_CHECK = Collective("Lightning's check for SIGTERM", None, True, False, {})
_VALIDATION_SECONDS = 5.0
"""Workers may have different numbers of validation batches, so they cannot vote there. They forward
the signal, and each leaves after this delay, because torchrun kills it after 30 s."""


def prepare() -> None:
    """Replace Lightning's SIGTERM check once Lightning is imported."""
    replace_sigterm_check(_Sigterm())


class _Sigterm:
    """Makes all workers stop at the same batch after a SIGTERM; implements `SigtermCheck`."""

    def __init__(self) -> None:
        self.is_pending = False
        self._loop = 0
        self._vote: StopVote | None = None
        self._leaves_at: float | None = None

    def must_leave_validation(self) -> bool:
        if self._vote is not None and self._leaves_at is None:
            signals = _mail().signals
            if self.is_pending:
                signals.send(signals.comm.others, self._loop)
            elif any(note.value == self._loop for _, note in signals.arrived(_CHECK.name)):
                self.is_pending = True
        if not self.is_pending:
            return False
        self._leaves_at = self._leaves_at or time.monotonic() + _VALIDATION_SECONDS
        return time.monotonic() >= self._leaves_at

    def serves(self, workers: int) -> bool:
        from arignote.session.process import process

        return of_process.rank is not None and 1 < workers == process().groups.workers.size

    def note_signal(self) -> None:
        self.is_pending = True

    def is_last_batch(self) -> bool:
        from arignote.comm.stop_vote import StopVote

        self._leaves_at = None
        _release_peers()
        if self._vote is None:
            self._loop += 1
            self._vote = StopVote(_mail().promises, self._loop)
        ask = partial(self._vote.is_last_batch, _CHECK.name, wants_stop=self.is_pending)
        # Waiting for a slower worker must not count as this worker's compute time.
        begun = time.perf_counter()
        is_last = ask() if collectives.timed is None else collectives.timed(_CHECK, ask)
        collectives.waits.total_seconds += time.perf_counter() - begun
        return bool(is_last)

    def finish(self) -> None:
        if self._vote is not None:
            _mail().promises.close(_CHECK.name)
        self._vote = None  # The Tuner runs several loops within one `fit`.

    def reset(self) -> None:
        self._vote = self._leaves_at = None
        self.is_pending = False


def _release_peers() -> None:
    """Make up for any skipped step, because a peer that is blocked in that step cannot vote."""
    progress = collectives.progress
    if progress is None:
        return
    # With slots, do not count this as a collective, which would hide a peer that left its loop.
    for slots in progress.slots:
        slots.before_collective()
    if not progress.slots:
        progress.before_collective(_CHECK.name, blocks=False)


class _Mail(NamedTuple):
    promises: Notes
    signals: Notes


@cache
def _mail() -> _Mail:
    """Return the message channels for stop votes. All ranks must make the first call."""
    from arignote.comm.gloo import GlooCommunicator
    from arignote.comm.notes import Notes, Topic
    from arignote.session.process import process

    workers = process().groups.workers
    workers.timeout_seconds = process_group.timeout.total_seconds()
    workers.timeout_name = process_group.TIMEOUT_NAME
    comm = workers.for_script() if isinstance(workers, GlooCommunicator) else workers.split(0)
    return _Mail(Notes(comm, Topic.STOP), Notes(comm, Topic.SIGNAL))
