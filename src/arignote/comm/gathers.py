"""All-gathers that cross the network while the worker computes, several at a time.

Each worker sends its message to every other one directly, so the latency counts once. MPI moves
data only inside its calls, so a thread polls the open requests, and sleeps between the polls.
That thread also notes when the messages of a timed all-gather arrive, over gloo too.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest

from arignote.base.lazy import torch
from arignote.comm.base import Communicator, Request
from arignote.comm.ring import GLOO_BYTES, plain_bytes

_TAG = 1
_SHORTEST_NAP_SECONDS = 0.0005
_LONGEST_NAP_SECONDS = 0.005
_ASSUMED_MBIT = 100


@dataclass(eq=False)
class Arrival:
    """When one worker's message arrived: after `missing_at`, and before `complete_at`."""

    receives: deque[Request]
    """Those that are not known to be complete."""
    missing_at: float = -math.inf
    complete_at: float = math.inf


@dataclass(eq=False)
class Gather:
    """An all-gather that has been started."""

    requests: deque[Request] = field(default_factory=deque)
    """Those that are not known to be complete."""
    arrivals: list[Arrival] = field(default_factory=list)
    """One for each other worker, if the all-gather is timed."""


class Gathers:
    """Starts and completes all-gathers on `comm`, which nobody else may use.

    Args:
        link_mbit: the rough rate of the link, or 0. It decides how often the thread polls.
        clock: returns the time in seconds.
    """

    def __init__(
        self, comm: Communicator, link_mbit: int, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self.comm = comm
        self._clock = clock
        # A long piece waits for its receiver's notice, which would add a round trip on a network.
        unknown_mbit = _ASSUMED_MBIT if comm.host_count > 1 else 0
        self._piece_bytes = plain_bytes(comm, link_mbit or unknown_mbit)
        # A poll may take only one piece from each socket, and the rate may be higher than we know.
        self._longest_nap_seconds = min(0.1 / max(link_mbit, 1), _LONGEST_NAP_SECONDS)
        self.poll_every(math.inf)
        self._expected: dict[int, deque[Arrival]] = {other: deque() for other in comm.others}
        """The timed messages of each worker that have not arrived, in the order of their sends."""
        self._open: deque[Gather] = deque()
        self._lock = threading.Condition()
        """Only one thread may use the communicator at a time."""
        self._thread: threading.Thread | None = None
        self._is_polling = False

    def poll_every(self, seconds: float) -> None:
        """Poll about this often, or more often if the link's rate needs that."""
        self._nap_seconds = max(min(seconds, self._longest_nap_seconds), _SHORTEST_NAP_SECONDS)

    def start(self, rows: torch.Tensor, *, is_timed: bool = False) -> Gather:
        """Begin to fill `rows[q]`, a contiguous vector of bytes, with that of worker q.

        Args:
            is_timed: note when the messages arrive, if a thread can; see `seconds_between`.
        """
        incoming = [[row] for row in rows]
        outgoing = [incoming[self.comm.rank]] * self.comm.size
        return self.start_all_to_all(outgoing, incoming, is_timed=is_timed)

    def start_all_to_all(
        self,
        outgoing: Sequence[Sequence[torch.Tensor]],
        incoming: Sequence[Sequence[torch.Tensor]],
        *,
        is_timed: bool = False,
        tag: int = _TAG,
    ) -> Gather:
        """Begin to send the vectors `outgoing[q]` to worker q, and fill `incoming[q]` from it."""
        comm = self.comm
        gather = Gather()
        receives: dict[int, deque[Request]] = {other: deque() for other in comm.others}
        # On one host there is no network, and a wait copies the messages at once.
        # Gloo has a thread of its own, which moves the data but notes no times.
        may_poll = comm.thread_multiple and comm.host_count > 1 and (is_timed or not comm.uses_gloo)
        with self._lock:
            for other in comm.others:
                for piece in self._pieces(incoming[other]):
                    receives[other].append(comm.receive(piece, other, tag))
                gather.requests.extend(receives[other])
            # The receivers take turns, so that all their links are busy from the beginning.
            for pieces in zip_longest(*(self._pieces(outgoing[other]) for other in comm.others)):
                for other, piece in zip(comm.others, pieces, strict=True):
                    if piece is not None:
                        gather.requests.append(comm.send(piece, other, tag))
            self._open.append(gather)
            if is_timed and may_poll:
                for other, requests in receives.items():
                    gather.arrivals.append(Arrival(requests))
                    self._expected[other].append(gather.arrivals[-1])
            # Some versions of Python start no thread in an exit handler, where a script's run ends.
            if may_poll and not self._is_polling and threading.main_thread().is_alive():
                self._is_polling = True
                self._thread = threading.Thread(target=self._poll, name="gathers", daemon=True)
                self._thread.start()
        return gather

    def _pieces(self, vectors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        pieces: list[torch.Tensor] = []
        for vector in vectors:
            if self.comm.uses_gloo and vector.numel() > GLOO_BYTES:
                # Gloo wakes threads for each piece, which would cost more than a round trip here.
                pieces += torch.split(vector, GLOO_BYTES)
            elif vector.numel() > self._piece_bytes:
                pieces += torch.split(vector, self._piece_bytes)
            elif vector.numel():
                pieces.append(vector)
        return pieces

    def wait(self, gather: Gather, what: str) -> None:
        """Wait until the others' messages have arrived, and this worker's own has left.

        Raises:
            LostWorkerError: a worker did not respond before the deadline.
        """
        with self._lock:
            try:
                for arrival in gather.arrivals:
                    self._wait_for_arrival(arrival, what)
                self.comm.wait(list(gather.requests), what)
            except BaseException:
                self.abandon()
                raise
            if gather in self._open:
                self._open.remove(gather)

    def _wait_for_arrival(self, arrival: Arrival, what: str) -> None:
        """Wait for one message alone, to see when it arrives; the thread cannot poll meanwhile."""
        self._note_arrivals()
        if arrival.receives:
            self.comm.wait(list(arrival.receives), what)
            arrival.missing_at = self._clock()
            self._note_arrivals()

    def _note_arrivals(self) -> None:
        for arrivals in self._expected.values():
            while arrivals:
                now = self._clock()
                if not _are_done(arrivals[0].receives):
                    arrivals[0].missing_at = now
                    break
                arrivals.popleft().complete_at = self._clock()

    def seconds_between(self, first: Gather, second: Gather) -> float:
        """Return the longest time between a worker's messages in two gathers that have ended.

        Only what was seen counts, so a worker that was late or busy reports too little, but never
        too much. The result is at least one nap of the thread, or 0 if nothing was timed.
        """
        if not first.arrivals:
            return 0.0
        pairs = zip(first.arrivals, second.arrivals, strict=True)
        seen = max(later.missing_at - earlier.complete_at for earlier, later in pairs)
        # On average, the polls miss half a nap at each end.
        return max(seen, 0.0) + self._nap_seconds

    def abandon(self) -> None:
        """Give up all open gathers, because the run ends with an error."""
        with self._lock:
            self.comm.abandon(list(self._open))
            self._open.clear()
            for arrivals in self._expected.values():
                arrivals.clear()

    def _poll(self) -> None:
        with self._lock:
            # After an error in a script, no thread may be inside MPI when that is finalized.
            while self._open and threading.main_thread().is_alive():
                self._note_arrivals()
                if _are_done(self._open[0].requests):
                    self._open.popleft()
                else:
                    self._lock.wait(self._nap_seconds)
            self._is_polling = False

    def close(self) -> None:
        """Free the communicator, when all gathers have been waited for; collective."""
        if self._thread is not None:
            self._thread.join()
        self.comm.close()


def _are_done(requests: deque[Request]) -> bool:
    """Remove the first requests as far as they are complete; return whether none is left."""
    while requests and requests[0].done():
        requests.popleft()
    return not requests
