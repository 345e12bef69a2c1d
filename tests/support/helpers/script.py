"""A deterministic thread scheduler (`Script`) that makes concurrent tests reproducible.

    comms = thread_comms(3, script=Script(seed=17))
    results = run_threads(comms, work)

Of the threads in a script only the one that holds the baton runs. At every operation of its
communicator it passes the baton to one of them, drawn from the seed. A thread that waits passes it
on until the wait is over. So everything that the threads do depends on the seed alone.

A thread in the script must not block outside of it (on a queue, in `Thread.join`) for another of
its threads, which could not run. Threads outside the script run freely.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TypeVar

T = TypeVar("T")
Text = Callable[[], str]
"""A function that builds a message lazily."""


class DeadlockError(RuntimeError):
    """Raised when none of the scheduled threads can make progress."""


def _closed_gate() -> threading.Lock:
    gate = threading.Lock()
    gate.acquire()
    return gate


@dataclass(eq=False)
class _Worker:
    """The scheduler's state for one thread."""

    rank: int
    at: Text = lambda: "to begin"
    """Describes where the thread is paused, for deadlock errors."""
    gate: threading.Lock = field(default_factory=_closed_gate)
    """Released each time the thread is scheduled to run."""


class Script:
    """Runs threads one at a time, in a random order determined by a seed.

    Args:
        seed: the seed for all scheduling decisions, until `restart_together`.
        patience: the number of thread switches without progress that counts as a deadlock.
    """

    def __init__(self, seed: int, patience: int = 20_000) -> None:
        self._random = random.Random(seed)
        self._patience = patience
        self._lock = threading.Lock()
        self._workers: dict[int, _Worker] = {}
        """The workers by thread ID."""
        self._live: list[_Worker] = []
        """The running workers, sorted by rank so that the order does not depend on the OS."""
        self._fresh: list[_Worker] = []
        """Workers that have not run yet: the first turns go by rank."""
        self._ended: list[str] = []
        self._absent = 0
        self._idle = 0
        self._failure: str | None = None
        self._arrived, self._restarts = 0, 0

    def run(self, parts: Sequence[tuple[int, Callable[[], T]]]) -> list[T]:
        """Run each (rank, function) pair in a scheduled thread and return the results.

        All start in the order of the ranks, each with what it does before its first operation.

        Raises:
            Exception: what the first worker that failed raised; deadlocks that follow from it are
                ignored.
        """
        self._absent, self._ended, self._idle = len(parts), [], 0
        with ThreadPoolExecutor(len(parts)) as pool:
            futures = [pool.submit(self._play, rank, part) for rank, part in parts]
        errors = [error for future in futures if (error := future.exception()) is not None]
        if errors:
            raise next((e for e in errors if not isinstance(e, DeadlockError)), errors[0])
        return [future.result() for future in futures]

    def plays(self) -> bool:
        """Return whether this scheduler controls the calling thread."""
        return threading.get_ident() in self._workers

    def pause(self, at: Text) -> None:
        """Yield to other threads until the next turn. Does nothing in an unmanaged thread."""
        me = self._workers.get(threading.get_ident())
        if me is not None:
            self._hand_over(me, at)

    def wait_until(self, condition: Callable[[], bool], lost: Text) -> None:
        """Yield to other threads until `condition` holds. Only scheduled threads may call this.

        `lost` describes what the thread is waiting for, for deadlock errors.

        Raises:
            DeadlockError: no thread can continue.
        """
        if condition():
            return
        me = self._workers[threading.get_ident()]
        while not condition():
            self._hand_over(me, lambda: f"waits: {lost()}")
        self.progress()

    def progress(self) -> None:
        """Record that a thread made progress, which resets the deadlock detection."""
        self._idle = 0

    def choose(self, ranks: Sequence[int]) -> int:
        """Pick one of `ranks` with the scheduler's random number generator."""
        return self._random.choice(ranks)

    def restart_together(self, size: int, seed: int) -> None:
        """Wait until `size` threads have called this method, then reseed the scheduler."""
        self.pause(lambda: "comes to a restart")
        self._arrived += 1
        if self._arrived < size:
            turn = self._restarts
            self.wait_until(lambda: self._restarts != turn, lambda: "not all came to a restart")
            return
        self._arrived = 0
        self._restarts += 1
        self._random = random.Random(seed)
        self.progress()
        # The last to arrive must not always go first: that depends on earlier draws.
        self.pause(lambda: "has restarted the script")

    def _play(self, rank: int, part: Callable[[], T]) -> T:
        me, how = _Worker(rank), ""
        with self._lock:
            self._workers[threading.get_ident()] = me
            self._live = sorted([*self._live, me], key=lambda worker: worker.rank)
            self._absent -= 1
            if not self._absent:
                self._fresh = list(self._live)
                self._draw().gate.release()
        try:
            self._take_baton(me)
            return part()
        except BaseException as error:
            how = f" by {type(error).__name__}"
            raise
        finally:
            with self._lock:
                del self._workers[threading.get_ident()]
                self._live = [worker for worker in self._live if worker is not me]
                self._ended.append(f"worker {rank} has ended{how}")
                self.progress()
                if self._failure is None and self._live:
                    self._draw().gate.release()

    def _draw(self) -> _Worker:
        return self._fresh.pop(0) if self._fresh else self._random.choice(self._live)

    def _hand_over(self, me: _Worker, at: Text) -> None:
        me.at = at
        self._idle += 1
        if self._idle > self._patience and self._failure is None:
            self._fail(me)
        self._check()
        following = self._draw()
        if following is not me:
            following.gate.release()
            self._take_baton(me)

    def _take_baton(self, me: _Worker) -> None:
        me.gate.acquire()
        self._check()

    def _check(self) -> None:
        if self._failure is not None:
            raise DeadlockError(self._failure)

    def _fail(self, me: _Worker) -> None:
        """Make all threads raise a `DeadlockError`."""
        with self._lock:
            where = [f"worker {worker.rank} {worker.at()}" for worker in self._live]
            places = "; ".join(where + self._ended)
            self._failure = f"nothing changed in {self._patience} handovers: {places}"
            for worker in self._live:
                if worker is not me:
                    worker.gate.release()
