"""All-gathers that cross the network while the worker computes, several at a time.

Each worker sends its message to every other one directly, so the latency counts once. MPI moves
data only inside its calls, so one thread polls the open requests, and sleeps between the polls.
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
from typing import Any, NamedTuple

from arignote.base.lazy import torch
from arignote.comm.base import Communicator, Request
from arignote.comm.ring import GLOO_BYTES, plain_bytes

_TAG = 1
_SHORTEST_NAP_SECONDS = 0.0005
_LONGEST_NAP_SECONDS = 0.005
_ASSUMED_MBIT = 100


class Plan(NamedTuple):
    """The transfers of an all-gather, as views that serve every step."""

    receives: dict[int, list[Any]]
    sends: list[tuple[int, Any]]
    tag: int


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
        # On one host there is no network, and a wait copies the messages at once.
        self._has_network = comm.host_count > 1
        self._lock = threading.RLock()
        """Only one thread may use the communicator at a time."""
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None
        self._is_idle = True
        """Whether the thread must be started or woken for the next gather."""
        self._has_ended = False

    def poll_every(self, seconds: float) -> None:
        """Poll about this often, or more often if the link's rate needs that."""
        self._nap_seconds = max(min(seconds, self._longest_nap_seconds), _SHORTEST_NAP_SECONDS)

    def plan(self, rows: torch.Tensor) -> Plan:
        """Plan to fill `rows[q]`, a contiguous vector of bytes, with that of worker q."""
        incoming = [[row] for row in rows]
        return self.plan_all_to_all([incoming[self.comm.rank]] * self.comm.size, incoming)

    def plan_all_to_all(
        self,
        outgoing: Sequence[Sequence[torch.Tensor]],
        incoming: Sequence[Sequence[torch.Tensor]],
        tag: int = _TAG,
    ) -> Plan:
        """Plan to send the vectors `outgoing[q]` to worker q, and to fill `incoming[q]` from it."""
        others = self.comm.others
        # The receivers take turns, so that all their links are busy from the beginning.
        turns = zip_longest(*(self._pieces(outgoing[other]) for other in others))
        sends = [pair for turn in turns for pair in zip(others, turn, strict=True)]
        return Plan(
            {other: self._pieces(incoming[other]) for other in others},
            [(other, piece) for other, piece in sends if piece is not None],
            tag,
        )

    def start(self, plan: Plan, *, is_timed: bool = False) -> Gather:
        """Begin the transfers of a plan.

        Args:
            is_timed: note when the messages arrive, if a thread can; see `seconds_between`.
        """
        comm = self.comm
        gather = Gather()
        # Gloo has a thread of its own, which moves the data but notes no times.
        polls = self._has_network and comm.thread_multiple and (is_timed or not comm.uses_gloo)
        with self._lock:
            for other, pieces in plan.receives.items():
                receives: deque[Request] = deque()
                for piece in pieces:
                    receives.append(comm.receive(piece, other, plan.tag))
                gather.requests.extend(receives)
                if is_timed and polls:
                    gather.arrivals.append(Arrival(receives))
                    self._expected[other].append(gather.arrivals[-1])
            for other, piece in plan.sends:
                gather.requests.append(comm.send(piece, other, plan.tag))
            self._open.append(gather)
            if polls and self._is_idle:
                self._wake_thread()
        return gather

    def _wake_thread(self) -> None:
        self._is_idle = False
        if self._thread is not None:
            self._changed.notify()
        # Some versions of Python start no thread in an exit handler, where a script's run ends.
        elif threading.main_thread().is_alive():
            self._thread = threading.Thread(target=self._poll, name="gathers", daemon=True)
            self._thread.start()

    def _pieces(self, vectors: Sequence[torch.Tensor]) -> list[Any]:
        pieces: list[torch.Tensor] = []
        for vector in vectors:
            if self.comm.uses_gloo and vector.numel() > GLOO_BYTES:
                # Gloo wakes threads for each piece, which would cost more than a round trip here.
                pieces += torch.split(vector, GLOO_BYTES)
            elif vector.numel() > self._piece_bytes:
                pieces += torch.split(vector, self._piece_bytes)
            elif vector.numel():
                pieces.append(vector)
        return list(map(self.comm.buffer_for, pieces))

    def wait(self, gather: Gather, what: str) -> None:
        """Wait until the others' messages have arrived, and this worker's own has left.

        Raises:
            LostWorkerError: a worker did not respond before the deadline.
        """
        with self._lock:
            try:
                for arrival in gather.arrivals:
                    if arrival.complete_at == math.inf:
                        self._wait_for_arrival(arrival, what)
                if gather.requests:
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
        seen = 0.0
        for earlier, later in zip(first.arrivals, second.arrivals, strict=True):
            seen = max(seen, later.missing_at - earlier.complete_at)
        # On average, the polls miss half a nap at each end.
        return seen + self._nap_seconds

    def abandon(self) -> None:
        """Give up all open gathers, because the run ends with an error."""
        with self._lock:
            self.comm.abandon(list(self._open))
            self._open.clear()
            for arrivals in self._expected.values():
                arrivals.clear()
        self._end_thread()

    def _poll(self) -> None:
        with self._lock:
            # After an error in a script, no thread may be inside MPI when that is finalized.
            while not self._has_ended and threading.main_thread().is_alive():
                self._is_idle = not self._open
                if self._is_idle:
                    self._changed.wait()
                    continue
                self._note_arrivals()
                if _are_done(self._open[0].requests):
                    self._open.popleft()
                else:
                    self._changed.wait(self._nap_seconds)

    def _end_thread(self) -> None:
        with self._lock:
            self._has_ended = True
            self._changed.notify()

    def close(self) -> None:
        """Free the communicator, when all gathers have been waited for; collective."""
        self._end_thread()
        if self._thread is not None:
            self._thread.join()
        self.comm.close()


def _are_done(requests: deque[Request]) -> bool:
    """Remove the first requests as far as they are complete; return whether none is left."""
    while requests and requests[0].done():
        requests.popleft()
    return not requests
