"""Let any worker stop training on all workers at the same batch, without a per-batch barrier.

Each worker promises the others not to stop before a batch slightly in the future, and renews the
promise before it expires. To request a stop, a worker declares its last promise final. A worker
starts a batch only when every promise is either final or extends past that batch, so all workers
reach the earliest final promise at the same batch.
"""

from __future__ import annotations

import time
from collections import deque
from typing import NamedTuple

from arignote.comm.notes import Notes

_AHEAD_SECONDS = 0.5
"""A promise is renewed about this long before it expires, and at least one batch ahead."""
_LONG_SECONDS = 5.0
"""After a batch that takes longer than this, a promise covers only one batch, because stopping
promptly matters more than avoiding a short wait."""


class _Promise(NamedTuple):
    batch: int
    is_final: bool = False


class StopVote:
    """Lets the workers agree on the batch at which a training loop stops early.

    All workers must have the same number of batches in the loop.

    Args:
        loop: an ID that distinguishes this loop's messages from unread ones of earlier loops.
    """

    def __init__(self, notes: Notes, loop: int) -> None:
        self._notes = notes
        self._loop = loop
        self._batch = -1
        self._promises = [_Promise(1)] * notes.comm.size
        self._recent_starts: deque[float] = deque()

    def is_last_batch(self, what: str, *, wants_stop: bool) -> bool:
        """Return whether to stop after the batch that starts now. All ranks get the same answer."""
        self._batch += 1
        self._renew(wants_stop=wants_stop)
        promises = self._promises
        for rank in self._notes.comm.others:
            while promises[rank].batch <= self._batch and not promises[rank].is_final:
                loop, *promise = self._notes.next(rank, what).value
                if loop == self._loop:
                    promises[rank] = _Promise(*promise)
        return any(promise.batch <= self._batch for promise in promises)

    def _renew(self, *, wants_stop: bool) -> None:
        starts, comm = self._recent_starts, self._notes.comm
        starts.append(time.monotonic())
        is_long = len(starts) > 1 and starts[-1] - starts[-2] > _LONG_SECONDS
        while starts[0] < starts[-1] - _AHEAD_SECONDS:
            starts.popleft()
        own = self._promises[comm.rank]
        if own.is_final:
            return
        if wants_stop:
            own = _Promise(own.batch, is_final=True)
        elif own.batch <= self._batch + len(starts):
            own = _Promise(self._batch + (1 if is_long else 2 * len(starts)))
        else:
            return
        self._promises[comm.rank] = own
        self._notes.send(comm.others, [self._loop, *own])
