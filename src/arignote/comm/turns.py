"""Run user code on one worker per host first, without deadlocking if the code calls a collective.

    worker 0 --> the other workers of its host
             --> the first worker of each other host --> the other workers of that host

A follower starts once its leader has finished or is blocked waiting for other workers. We detect a
blocked leader in two ways:

- MPI completes a synchronous send only while the receiver is inside an MPI call. So a follower
  sends empty synchronous messages (knocks), which complete once the leader blocks in MPI.
- A thread in the leader watches for long calls into torch.distributed or our communicators.
"""

from __future__ import annotations

import inspect
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

import torch

from arignote.comm.base import Communicator, Request

_ENTER_TAG = 20
_KNOCK_TAGS = (21, 22, 23)
"""One knock may be completed by the leader's last MPI call before the user's code, so a follower
waits for several knocks in a row."""
_PAUSE_SECONDS = 0.05
_LOOKS = 5
"""A call that is seen in this many consecutive stack samples counts as blocked."""
_WAITING_CODE = (
    "/torch/distributed/distributed_c10d.py",
    "/torch/distributed/rendezvous.py",
    f"{Path(__file__).parent}/",
)


class Turns:
    """Makes workers take turns running user code: rank 0, then each host's leader, then the rest.

    Each worker calls `wait`, runs the code inside `leading`, and then calls `close`.
    """

    def __init__(self, comm: Communicator, what: str) -> None:
        self._comm, self._what = comm, what
        firsts: dict[str, int] = {}
        leaders = {}
        for rank, peer in enumerate(comm.peers):
            first = firsts.setdefault(peer.host, rank)
            leaders[rank] = 0 if first == rank else first
        self._leader = leaders[comm.rank]
        self._followers = [rank for rank in comm.others if rank and leaders[rank] == comm.rank]
        self._requests: list[Request] = []
        self._has_admitted = False

    def wait(self) -> bool:
        """Wait for this worker's turn to run the code.

        Return True if the preceding worker (its leader) is blocked rather than finished.
        """
        comm = self._comm
        if comm.rank == 0:
            return False
        leader_waits = torch.zeros(1, dtype=torch.uint8, device="cpu")
        admission = comm.receive(leader_waits, self._leader, _ENTER_TAG)
        knocking = _Knocking(comm, admission)
        comm.wait([knocking if comm.can_knock else admission], self._what)
        self._requests += [admission, *knocking.finish()]
        return not admission.done() or bool(leader_waits)

    @contextmanager
    def leading(self) -> Iterator[None]:
        """Let the next workers start when the `with` block ends or waits for other workers."""
        comm, finished = self._comm, threading.Event()
        # Post the first knock's receive last, so that these calls cannot complete the others.
        for tag in reversed(_KNOCK_TAGS if comm.can_knock else ()):
            self._requests += [
                comm.receive(torch.empty(0, device="cpu"), rank, tag) for rank in self._followers
            ]
        watcher = threading.Thread(target=self._watch, args=(threading.get_ident(), finished))
        if self._followers and comm.thread_multiple:
            watcher.start()
        try:
            yield
        finally:
            finished.set()
            if watcher.is_alive():
                watcher.join()
            # After an error, other leaders still release their followers, so that all workers can
            # report it together. Worker 0 just exits.
            if comm.rank:
                self._admit(waits=False)
        self._admit(waits=False)

    def close(self) -> None:
        """Wait for the outstanding messages, after every worker has had its turn."""
        self._comm.wait(self._requests, self._what)

    def _admit(self, *, waits: bool) -> None:
        if not self._has_admitted:
            self._has_admitted, flag = True, torch.tensor([waits], dtype=torch.uint8, device="cpu")
            self._requests += [self._comm.send(flag, rank, _ENTER_TAG) for rank in self._followers]

    def _watch(self, thread: int, finished: threading.Event) -> None:
        last, looks = None, 0
        while not finished.wait(_PAUSE_SECONDS):
            call = _waiting_call(sys._current_frames()[thread])
            last, looks = call, looks + 1 if call is not None and call is last else 0
            if looks >= _LOOKS:
                self._admit(waits=True)
            if self._has_admitted:
                # Keep polling, because MPI makes progress only inside its calls.
                self._requests = [request for request in self._requests if not request.done()]


def _waiting_call(frame: FrameType | None) -> FrameType | None:
    """Return the outermost stack frame of a communication function, ignoring module imports."""
    found = None
    while frame is not None:
        code = frame.f_code
        is_function = code.co_flags & inspect.CO_OPTIMIZED and code.co_filename != __file__
        if is_function and any(part in code.co_filename for part in _WAITING_CODE):
            found = frame
        frame = frame.f_back
    return found


class _Knocking:
    """A request that completes when the preceding worker ends its turn or blocks in MPI."""

    def __init__(self, comm: Communicator, admission: Request) -> None:
        self.peer, self._comm, self._admission = admission.peer, comm, admission
        self._tags = list(_KNOCK_TAGS if comm.can_knock else ())
        self._knocks: list[Request] = []
        self._next_at = 0.0

    def done(self) -> bool:
        if self._knocks and not self._knocks[-1].done():
            self._next_at = time.monotonic() + _PAUSE_SECONDS
        elif time.monotonic() >= self._next_at:
            if not self._tags:
                return True
            self._knocks.append(self._comm.knock(self.peer, self._tags.pop(0)))
            self._next_at = time.monotonic() + _PAUSE_SECONDS
        return self._admission.done()

    def finish(self) -> list[Request]:
        """Send the remaining probe messages that the leader expects, and return all requests."""
        return [*self._knocks, *(self._comm.knock(self.peer, tag) for tag in self._tags)]
