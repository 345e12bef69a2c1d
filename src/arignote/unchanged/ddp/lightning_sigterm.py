"""Agree on a SIGTERM for Lightning, which would wait for a broadcast before each batch.

Within `fit`, we keep a signal from the Trainer until the batch on which the workers have agreed
(`comm/stop_vote.py`). That batch's hooks see `received_sigterm` on all workers, and Lightning stops
at its end. The vote uses no GPU, so it does not empty the GPU's queue either.
"""

from __future__ import annotations

import itertools
import math
import time
from functools import cache, partial
from typing import TYPE_CHECKING

from arignote.base.internals.ddp import Collective
from arignote.base.internals.lightning import replace_sigterm_check
from arignote.session.record import of_process
from arignote.unchanged.groups import process_group
from arignote.unchanged.tracking import collectives

if TYPE_CHECKING:
    from arignote.comm.notes import Notes
    from arignote.comm.stop_vote import StopVote

_CHECK = Collective("Lightning's check for SIGTERM", None, True, False, {})
_VALIDATION_SECONDS = 5.0
"""Workers may have unequal numbers of batches in a validation, so they cannot vote there. This long
after its signal, a worker leaves a validation by itself, since torchrun kills it after 30 s."""


def prepare() -> None:
    """Watch for Lightning, without importing it."""
    replace_sigterm_check(_Sigterm())


class _Sigterm:
    """See `internals.lightning.SigtermCheck`."""

    def __init__(self) -> None:
        self._loops = itertools.count()
        self._vote: StopVote | None = None
        self._received_at = math.inf

    @property
    def is_pending(self) -> bool:
        return self._received_at < math.inf

    @property
    def is_overdue(self) -> bool:
        return time.monotonic() > self._received_at + _VALIDATION_SECONDS

    def serves(self, workers: int) -> bool:
        from arignote.session.process import process

        return of_process.rank is not None and 1 < workers == process().groups.workers.size

    def note_signal(self) -> None:
        self._received_at = min(self._received_at, time.monotonic())

    def is_last_batch(self) -> bool:
        from arignote.comm.stop_vote import StopVote

        if collectives.progress is not None:
            # A peer may need a step that this worker has skipped before it can renew its promise.
            collectives.progress.before_collective(_CHECK.name, blocks=False)
        self._vote = self._vote or StopVote(_notes(), next(self._loops))
        ask = partial(self._vote.is_last_batch, _CHECK.name, wants_stop=self.is_pending)
        # A wait for a slower worker must not count as this worker's computation.
        begun = time.perf_counter()
        is_last = ask() if collectives.timed is None else collectives.timed(_CHECK, ask)
        collectives.waits.total_seconds += time.perf_counter() - begun
        return bool(is_last)

    def finish(self) -> None:
        if self._vote is not None:
            _notes().close(_CHECK.name)
        self._vote = None  # The Tuner runs several loops within one `fit`.

    def reset(self) -> None:
        self._vote = None
        self._received_at = math.inf


@cache
def _notes() -> Notes:
    """Return the notes of all votes; the first call is collective."""
    from arignote.comm.gloo import GlooCommunicator
    from arignote.comm.notes import Notes, Topic
    from arignote.session.process import process

    workers = process().groups.workers
    workers.timeout_seconds = process_group.timeout.total_seconds()
    workers.timeout_name = process_group.TIMEOUT_NAME
    comm = workers.for_script() if isinstance(workers, GlooCommunicator) else workers.split(0)
    return Notes(comm, Topic.STOP)
