"""Asynchronous all-gathers that overlap with computation. Several can be in flight at once.

Each worker sends its message directly to every other worker, so the latency is paid only once. MPI
makes progress only inside MPI calls, so a background thread polls the pending requests. The same
thread records when the messages of a timed all-gather arrive, also with Gloo.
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
    """The precomputed sends and receives of an all-gather, which can be reused in every step."""

    receives: dict[int, list[Any]]
    sends: list[tuple[int, Any]]
    tag: int


@dataclass(eq=False)
class Arrival:
    """Records that a worker's message arrived between the times `missing_at` and `complete_at`."""

    receives: deque[Request]
    """The receives that are not yet known to be complete."""
    missing_at: float = -math.inf
    complete_at: float = math.inf


@dataclass(eq=False)
class Gather:
    """The handle for an all-gather in progress."""

    requests: deque[Request] = field(default_factory=deque)
    """The requests that are not yet known to be complete."""
    arrivals: list[Arrival] = field(default_factory=list)
    """The arrival time of each other worker's message. Empty unless the all-gather is timed."""


class Gathers:
    """Runs asynchronous all-gathers on a dedicated communicator.

    Args:
        link_mbit: the approximate bandwidth, or 0 if unknown. It sets the polling interval.
        clock: returns the time in seconds.
    """

    def __init__(
        self, comm: Communicator, link_mbit: int, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self.comm = comm
        self._clock = clock
        # MPI sends a large message only after a handshake, which adds a network round trip.
        unknown_mbit = _ASSUMED_MBIT if comm.host_count > 1 else 0
        self._piece_bytes = plain_bytes(comm, link_mbit or unknown_mbit)
        # A poll may read only one chunk per socket, and the bandwidth may exceed our estimate.
        self._longest_nap_seconds = min(0.1 / max(link_mbit, 1), _LONGEST_NAP_SECONDS)
        self.poll_every(math.inf)
        self._expected: dict[int, deque[Arrival]] = {other: deque() for other in comm.others}
        """The timed messages of each worker that have not arrived, in the order of their sends."""
        self._open: deque[Gather] = deque()
        # On one host there is no network, so no polling is needed: `wait` copies the messages.
        self._has_network = comm.host_count > 1
        self._lock = threading.RLock()
        """Only one thread may use the communicator at a time."""
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None
        self._is_idle = True
        """Whether the thread must be started or woken for the next gather."""
        self._has_ended = False

    def poll_every(self, seconds: float) -> None:
        """Set the polling interval, clamped to a range that depends on the bandwidth."""
        self._nap_seconds = max(min(seconds, self._longest_nap_seconds), _SHORTEST_NAP_SECONDS)

    def plan(self, rows: torch.Tensor) -> Plan:
        """Plan an all-gather that fills the byte tensor `rows[q]` with the data from rank q."""
        incoming = [[row] for row in rows]
        return self.plan_all_to_all([incoming[self.comm.rank]] * self.comm.size, incoming)

    def plan_all_to_all(
        self,
        outgoing: Sequence[Sequence[torch.Tensor]],
        incoming: Sequence[Sequence[torch.Tensor]],
        tag: int = _TAG,
    ) -> Plan:
        """Plan an all-to-all that sends `outgoing[q]` to rank q and fills `incoming[q]` from it."""
        others = self.comm.others
        # Interleave the receivers, so that all their links are busy from the start.
        turns = zip_longest(*(self._pieces(outgoing[other]) for other in others))
        sends = [pair for turn in turns for pair in zip(others, turn, strict=True)]
        return Plan(
            {other: self._pieces(incoming[other]) for other in others},
            [(other, piece) for other, piece in sends if piece is not None],
            tag,
        )

    def start(self, plan: Plan, *, is_timed: bool = False) -> Gather:
        """Start the sends and receives in `plan`, and return a handle to pass to `wait`.

        Args:
            is_timed: record arrival times if a polling thread can run; see `seconds_between`.
        """
        comm = self.comm
        gather = Gather()
        # Gloo makes progress in its own thread, so we poll only to record arrival times.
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
        # Some Python versions cannot start threads in an exit handler, where a script's run ends.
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
        """Wait until all sends and receives of an all-gather are complete.

        Raises:
            LostWorkerError: a worker did not respond before the timeout.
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
        """Wait for one worker's message and record its arrival time.

        The polling thread cannot record the time, because the caller holds the lock.
        """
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
        """Return the longest delay between any one worker's messages in `first` and `second`.

        Both gathers must be timed and complete. Only observed times count, so a late or busy worker
        underestimates the gap. The result is at least one polling interval, or 0 if nothing was
        timed.
        """
        if not first.arrivals:
            return 0.0
        seen = 0.0
        for earlier, later in zip(first.arrivals, second.arrivals, strict=True):
            seen = max(seen, later.missing_at - earlier.complete_at)
        # On average, the polls miss half a polling interval at each end.
        return seen + self._nap_seconds

    def abandon(self) -> None:
        """Abandon all pending all-gathers and stop the polling thread after an error."""
        with self._lock:
            self.comm.abandon(list(self._open))
            self._open.clear()
            for arrivals in self._expected.values():
                arrivals.clear()
        self._end_thread()

    def _poll(self) -> None:
        with self._lock:
            # Stop with the main thread, because no thread may be inside MPI when it is finalized.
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
        """Free the communicator after all gathers have finished. All ranks must call this."""
        self._end_thread()
        if self._thread is not None:
            self._thread.join()
        self.comm.close()


def _are_done(requests: deque[Request]) -> bool:
    """Pop completed requests from the front of the queue, and return whether it is now empty."""
    while requests and requests[0].done():
        requests.popleft()
    return not requests
