"""Decide whether all workers are evaluating, without hanging if only some of them are.

A worker that starts to evaluate announces its `Place` in the script, and waits for the others:

- If all workers announce that place, it proposes to average the weights.
- If the progress updates (`checks/journal.py`) show that a worker has moved past the place, to a
  forward pass with gradients, a collective or its end, it proposes not to average.
- It also proposes that after a timeout, since a worker may be waiting for a file, for example. The
  timeout does not run during a network outage, or while a slower worker is still training.

The first proposal that reaches the store is the decision, so all workers get the same answer.

A worker that does not evaluate never waits. It sends nothing extra until a vote has failed, and
then reports each forward pass, so that the evaluating worker need not wait for its backward pass.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

from arignote.base.errors import LostWorkerError
from arignote.base.internals.ddp import default_store
from arignote.base.log import logger
from arignote.drop_in.checks.journal import Journal, Worker
from arignote.drop_in.checks.stalls import ENDED
from arignote.drop_in.tracking import collectives
from arignote.rules.slots import Slots
from arignote.session.process import process

LONG_SECONDS = 30.0
SHORT_SECONDS = 1.0
"""The timeout after a vote has timed out, until the late workers turn out to have evaluated too."""
_SILENT_SECONDS = 2.0
"""If a worker's watchdog thread does not answer for this long, we assume a network outage."""
_NAP_SECONDS = 0.0005, 0.01
"""The shortest and the longest pause between two polls."""
_REMEMBERED = 8
"""The number of timed-out votes for which a late worker is still recognized."""


class Place(NamedTuple):
    """A point in the script at which a worker starts to evaluate a module."""

    passes: int
    collectives: int
    forwards: int
    """The forward passes with gradients since the last synchronizing backward pass."""
    module: int
    averagings: int
    """How often the module's weights have been averaged before."""


class Votes:
    """Runs the votes for all modules of the process."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._comm = journal.notes.comm
        # Keep the store, because a script may evaluate after it has destroyed its process group.
        self._store: Any = getattr(process().groups.workers, "store", None) or default_store()
        self._arrived: dict[Place, dict[int, bool]] = {}
        """For each place, the workers that have announced it, and whether each has new steps."""
        self._failed: Place | None = None
        """The place of the last failed vote that another worker has reported."""
        self._timed_out: deque[Place] = deque(maxlen=_REMEMBERED)
        self._timeout_seconds = LONG_SECONDS
        self.reports_forwards = False
        journal.on_news = self._on_news

    def agree_to_average(self, place: Place, slots: Slots, *, has_stepped: bool) -> bool:
        """Return whether all workers evaluate at `place`, and at least one of them `has_stepped`.

        Raises:
            LostWorkerError: the store cannot be reached.
        """
        journal = self._journal
        journal.exchange([place, has_stepped])
        self._on_news(self._comm.rank, [place, has_stepped])
        arrived = self._arrived[place]
        for seconds in self._waited_seconds(slots):
            if self._has_lost_peer():
                return False  # No worker can get a positive answer, and the store may be gone.
            if len(arrived) == self._comm.size or self._is_declined(place):
                break
            if seconds > self._timeout_seconds:
                self._time_out(place)
                break
        is_complete = len(arrived) == self._comm.size
        agrees = self._decide(place, is_complete and any(arrived.values()))
        if not (agrees or is_complete):
            journal.exchange([place, None])
        return agrees

    def _on_news(self, rank: int, news: Any) -> None:
        place, has_stepped = Place(*news[0]), news[1]
        if has_stepped is None:
            self._failed = place
            self.reports_forwards = True
            return
        passes = self._journal.own.position.passes
        self._arrived = {
            known: ranks
            for known, ranks in self._arrived.items()
            if known.passes >= passes or known in self._timed_out
        }
        arrived = self._arrived.setdefault(place, {})
        arrived[rank] = has_stepped
        if place in self._timed_out and len(arrived) == self._comm.size:
            self._timeout_seconds = LONG_SECONDS

    def _waited_seconds(self, slots: Slots) -> Iterator[float]:
        """Poll the peers' updates, and yield the time that counts toward the timeout."""
        stalls = collectives.stalls
        begun = polled = answered = time.monotonic()
        seconds = 0.0
        while polled - begun < self._comm.longest_wait_seconds:
            yield seconds
            shortest, longest = _NAP_SECONDS
            time.sleep(min(max((polled - begun) / 8, shortest), longest))
            self._journal.read()
            now = time.monotonic()
            if stalls is None or now - begun < SHORT_SECONDS or stalls.roll_call():
                answered = now
            if now - answered < _SILENT_SECONDS and not slots.has_slower_peer():
                seconds += now - polled
            polled = now

    def _has_lost_peer(self) -> bool:
        peers = self._journal.peers
        return any(peer.doing == ENDED or self._comm.has_lost(peer.rank) for peer in peers)

    def _is_declined(self, place: Place) -> bool:
        def is_past(peer: Worker) -> bool:
            passes, calls = peer.position
            has_trained = (passes, peer.forwards) > (place.passes, place.forwards)
            has_left = peer.has_left and not self._journal.own.has_left
            return has_trained or has_left or calls > place.collectives

        return self._failed == place or any(map(is_past, self._journal.peers))

    def _time_out(self, place: Place) -> None:
        arrived = self._arrived[place]
        if not self._timed_out and self._comm.rank == min(arrived):
            late = min(set(range(self._comm.size)) - arrived.keys())
            logger.warning(
                f"worker {self._comm.rank} waited {self._timeout_seconds:g} s for worker {late} to "
                "start evaluating too, and now evaluates its own weights instead of the workers' "
                "average. If only some workers evaluate, call barrier() on all workers afterward "
                "to avoid this wait."
            )
        self._timed_out.append(place)
        self._timeout_seconds = SHORT_SECONDS

    def _decide(self, place: Place, proposal: bool) -> bool:
        key = "/".join(["arignote/evaluation", *map(str, place)])
        try:
            return bool(self._store.compare_set(key, "", "yes" if proposal else "no") == b"yes")
        except RuntimeError as error:
            # The store may have ended with the script of worker 0.
            self._journal.read()
            if self._has_lost_peer():
                return False
            raise LostWorkerError(
                f"worker {self._comm.rank} lost its connection to the first host at the start of "
                "an evaluation. Check that host and the network."
            ) from error
