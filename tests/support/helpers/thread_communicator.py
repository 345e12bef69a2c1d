"""A communicator whose workers are threads of one process, for testing without MPI.

    comms = thread_comms(3)
    results = run_threads(comms, lambda comm: comm.allreduce_scalars([1.0], "a test"))

With a `Script` the threads run in an order that depends on a seed alone, so a test can replay it.
"""

from __future__ import annotations

import json
import os
import platform
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from limits import WAIT_SECONDS

from arignote.base.errors import LostWorkerError
from arignote.comm.base import Communicator, LinkRate, Peer, Request, ScalarsRequest
from script import Script, Text

_MOST_LATE_SECONDS = 20.0
"""The longest extension of a timeout, since a polling thread may never appear idle."""


class EndedError(Exception):
    """Raised in a waiting worker when another worker has failed."""


def _a_thread_works(besides: set[threading.Thread]) -> bool:
    """Return whether another thread of this process runs, or waits for a core."""
    for thread in set(threading.enumerate()) - besides:
        with suppress(OSError):
            if ") R " in Path(f"/proc/self/task/{thread.native_id}/stat").read_text():
                return True
    return False


class Hub:
    """The state that a communicator's threads share: pending collectives and in-flight messages."""

    def __init__(self, size: int, script: Script | None) -> None:
        self.size = size
        self.script = script
        self.has_failed = False
        self._overdue: set[threading.Thread] = set()
        self.changed = threading.Condition(threading.RLock())
        self.collectives: dict[int, Collective] = {}
        """The collectives that are still waiting for a thread, by sequence number."""
        self.messages: dict[tuple[int, int, int, int], torch.Tensor] = {}
        """(source, destination, tag, sequence number) -> payload."""

    def pause(self, at: Text) -> None:
        """Let the deterministic scheduler, if there is one, switch to another thread."""
        if self.script is not None:
            self.script.pause(at)

    def notify(self) -> None:
        """Wake up waiting threads after a state change."""
        with self.changed:
            self.changed.notify_all()
        if self.script is not None:
            self.script.progress()

    def wait_for(self, condition: Callable[[], bool], lost: Text, timeout_seconds: float) -> None:
        """Wait until `condition` holds. `lost` returns the error message for a timeout.

        Raises:
            LostWorkerError: the wait timed out. A `Script` raises `DeadlockError` instead.
        """
        if self.script is not None and self.script.plays():
            self.script.wait_until(condition, lost)
            return
        with self.changed:
            if timeout_seconds >= WAIT_SECONDS:
                if self.changed.wait_for(lambda: condition() or self.has_failed, timeout_seconds):
                    if condition():
                        return
                    raise EndedError
            elif self.changed.wait_for(condition, timeout_seconds) or self._comes_late(condition):
                return
        raise LostWorkerError(f"{lost()} within {timeout_seconds:g} s")

    def _comes_late(self, condition: Callable[[], bool]) -> bool:
        """Extend a timeout while other threads are running, to tolerate a busy machine."""
        end, at_rest = time.monotonic() + _MOST_LATE_SECONDS, 0
        self._overdue.add(threading.current_thread())
        try:
            # A thread that waits for a lock of ours, or for Python's, appears idle for a moment.
            while at_rest < 5 and time.monotonic() < end:
                if self.changed.wait_for(condition, 0.002):
                    return True
                at_rest = 0 if _a_thread_works(besides=self._overdue) else at_rest + 1
            return False
        finally:
            self._overdue.remove(threading.current_thread())

    def join(self, number: int, rank: int, item: Any) -> Collective:
        """Contribute `item` to collective `number`."""
        self.pause(lambda: "joins a collective")
        with self.changed:
            collective = self.collectives.setdefault(number, Collective(self))
            collective.items[rank] = item
            if collective.complete():
                del self.collectives[number]
        self.notify()
        return collective


class Collective:
    """One collective operation, and what each thread contributed."""

    def __init__(self, hub: Hub) -> None:
        self.items: dict[int, Any] = {}
        self._hub = hub

    def complete(self) -> bool:
        """Return whether all threads have joined the collective."""
        return len(self.items) == self._hub.size

    def done(self) -> bool:
        """Let other threads run, then return whether all threads have joined the collective."""
        self._hub.pause(lambda: "asks whether a collective is complete")
        return self.complete()

    def collect(self, what: str, timeout_seconds: float) -> list[Any]:
        """Wait for all threads to join, and return their items in rank order."""

        def missing() -> str:
            ranks = [rank for rank in range(self._hub.size) if rank not in self.items]
            return f"{', '.join(f'worker {rank}' for rank in ranks)} did not reach {what}"

        self._hub.wait_for(self.complete, missing, timeout_seconds)
        return [self.items[rank] for rank in range(self._hub.size)]


@dataclass
class Sent:
    """A send request, which completes immediately because the message is copied."""

    peer: int

    def done(self) -> bool:
        """Return True, because sends complete immediately."""
        return True


class Received:
    """A receive request for a message that may not have been sent yet."""

    def __init__(self, hub: Hub, key: tuple[int, int, int, int], buffer: torch.Tensor) -> None:
        self.peer = key[0]
        self._hub, self._key, self._buffer = hub, key, buffer
        self._done = False

    def done(self) -> bool:
        """Let other threads run, then return whether the message has arrived in the buffer."""
        self._hub.pause(lambda: f"asks for a message of worker {self.peer}")
        return self.take()

    def take(self) -> bool:
        """Copy the message into the buffer if it has arrived, and return whether it has."""
        with self._hub.changed:
            if not self._done and self._key in self._hub.messages:
                message = self._hub.messages.pop(self._key)
                if message.numel() != self._buffer.numel():
                    raise ValueError(
                        f"a message of {message.numel()} elements for {self._buffer.numel()}"
                    )
                self._buffer.copy_(message)
                self._done = True
        return self._done


@dataclass(frozen=True)
class _Scalars:
    """A pending all-reduce of scalars."""

    collective: Collective
    timeout_seconds: float

    def done(self) -> bool:
        return self.collective.done()

    def wait(self, what: str) -> npt.NDArray[np.float64]:
        """Wait for all threads and return the sum of their values, added in rank order."""
        total: npt.NDArray[np.float64] = np.sum(
            self.collective.collect(what, self.timeout_seconds), axis=0
        )
        return total


class ThreadCommunicator(Communicator):
    """The communicator for one worker that runs as a thread."""

    def __init__(
        self, rank: int, hub: Hub, timeout_seconds: float, hosts: Sequence[str] = ()
    ) -> None:
        self.rank = rank
        names = hosts or [platform.node()] * hub.size
        self.peers = tuple(Peer(r, name, os.getpid()) for r, name in enumerate(names))
        self.library = "threads"
        # A measured rate would change from one run of a test to the next.
        self.link_rate = LinkRate(100, "measured")
        self.timeout_seconds = timeout_seconds
        self._hub = hub
        self.collectives = 0
        """The number of collectives that this thread has joined."""
        self._sent: Counter[tuple[int, int]] = Counter()
        """The number of messages sent, by (destination, tag)."""
        self._claimed: Counter[tuple[int, int]] = Counter()
        """The number of `receive` calls, by (source, tag)."""
        self._probed = -1
        """The source that `probe` found last."""

    @property
    def script(self) -> Script | None:
        """The deterministic thread scheduler, if there is one."""
        return self._hub.script

    def _join(self, item: Any) -> Collective:
        self.collectives += 1
        return self._hub.join(self.collectives, self.rank, item)

    def _gather(self, item: Any, what: str) -> list[Any]:
        return self._join(item).collect(what, self.timeout_seconds)

    def iallreduce_scalars(self, values: Sequence[float]) -> ScalarsRequest:
        return _Scalars(self._join(np.array(values, dtype=np.float64)), self.timeout_seconds)

    def allreduce_(self, vector: torch.Tensor, what: str) -> None:
        """Sum `vector` across all threads in place, adding in rank order."""
        vectors = self._gather(vector.clone(), what)
        vector.copy_(vectors[0])
        for other in vectors[1:]:
            vector.add_(other)

    def broadcast_(self, vector: torch.Tensor, what: str) -> None:
        vector.copy_(self._gather(vector.clone(), what)[0])

    def allgather_object(self, item: Any, what: str) -> list[Any]:
        """Gather an item from every thread, with a JSON round trip as between processes."""
        return [json.loads(text) for text in self._gather(json.dumps(item), what)]

    def send(self, buffer: torch.Tensor, to: int, tag: int) -> Request:
        """Send a message by copying it into the state that the threads share."""
        self._hub.pause(lambda: f"sends worker {to} a message with tag {tag}")
        self._sent[to, tag] += 1
        with self._hub.changed:
            self._hub.messages[self.rank, to, tag, self._sent[to, tag]] = buffer.clone()
        self._hub.notify()
        return Sent(to)

    def receive(self, buffer: torch.Tensor, source: int, tag: int) -> Request:
        self._claimed[source, tag] += 1
        key = source, self.rank, tag, self._claimed[source, tag]
        return Received(self._hub, key, buffer)

    def wait(self, requests: Sequence[Request], what: str) -> None:
        self._hub.pause(lambda: f"comes to {what}")
        for request in requests:
            arrived = request.take if isinstance(request, Received) else request.done
            lost = partial("worker {} sent nothing for {}".format, request.peer, what)
            self._hub.wait_for(arrived, lost, self.timeout_seconds)

    def probe(self, tag: int) -> int | None:
        """Return a rank that has a pending message with `tag`, or None.

        Ranks are chosen round-robin, or at random under a deterministic scheduler.
        """
        self._hub.pause(lambda: f"looks for a message with tag {tag}")
        waiting = [
            source
            for source in range(self.size)
            if (source, self.rank, tag, self._claimed[source, tag] + 1) in self._hub.messages
        ]
        if not waiting:
            return None
        if self.script is not None and self.script.plays():
            # What was found before must not count after a `restart` of the script.
            return self.script.choose(waiting)
        self._probed = min(waiting, key=lambda rank: (rank - self._probed - 1) % self.size)
        return self._probed

    def split(self, color: int) -> Communicator:
        """Return a communicator for the threads that passed the same `color`."""
        everyone = self._gather((color, Hub(self.size, self.script)), "a split")
        members = [rank for rank, (theirs, _) in enumerate(everyone) if theirs == color]
        hub = everyone[members[0]][1]
        hub.size = len(members)
        part = ThreadCommunicator(members.index(self.rank), hub, self.timeout_seconds)
        part.peers = tuple(self.peers[rank] for rank in members)
        return part

    def close(self) -> None:
        """Do nothing, because there are no resources to release."""

    def waits_for_others(self) -> bool:
        """Return whether this thread is waiting in a collective or is already past its first."""
        with self._hub.changed:
            waits = any(self.rank in one.items for one in self._hub.collectives.values())
            return waits or self.collectives > 1


def thread_comms(
    size: int,
    timeout_seconds: float = WAIT_SECONDS,
    hosts: Sequence[str] = (),
    script: Script | None = None,
) -> list[ThreadCommunicator]:
    """Create connected communicators for `size` worker threads.

    Args:
        hosts: the host that each pretends to be on.
        script: decides the order in which the threads of `run_threads` run.
    """
    hub = Hub(size, script)
    return [ThreadCommunicator(rank, hub, timeout_seconds, hosts) for rank in range(size)]


def run_threads[T](
    comms: Sequence[Communicator], work: Callable[[Communicator], T], *, in_turns: bool = False
) -> list[T]:
    """Run `work(comm)` in one thread per communicator, and return the results in rank order.

    Args:
        in_turns: start each thread only when the one before it waits for it (or has ended), so
            that what they do before their first collective happens in the order of the ranks.

    Raises:
        Exception: what the first worker that failed raised.
    """
    if isinstance(comms[0], ThreadCommunicator) and comms[0].script is not None:
        return comms[0].script.run([(comm.rank, partial(work, comm)) for comm in comms])
    if isinstance(comms[0], ThreadCommunicator):
        comms[0]._hub.has_failed = False
    with ThreadPoolExecutor(len(comms)) as pool:
        futures: list[Future[T]] = []
        for comm in comms:
            futures.append(pool.submit(_ending_endless_waits, work, comm))
            while (
                in_turns
                and not futures[-1].done()
                and not (isinstance(comm, ThreadCommunicator) and comm.waits_for_others())
            ):
                time.sleep(0.001)
        errors = [error for future in futures if (error := future.exception()) is not None]
        if errors:
            raise next(error for error in errors if not isinstance(error, EndedError))
        return [future.result() for future in futures]


def _ending_endless_waits[T](work: Callable[[Communicator], T], comm: Communicator) -> T:
    """Run `work(comm)`. If it fails, abort the waiting workers, as a launcher would."""
    try:
        return work(comm)
    except Exception:
        if isinstance(comm, ThreadCommunicator):
            comm._hub.has_failed = True
            comm._hub.notify()
        raise


def restart_script(comm: Communicator, seed: int) -> None:
    """Wait for all workers and reseed the thread scheduler. All ranks must call this.

    Two runs with different histories are scheduled identically from this point on.
    """
    assert isinstance(comm, ThreadCommunicator)
    assert comm.script is not None
    comm.script.restart_together(comm.size, seed)
