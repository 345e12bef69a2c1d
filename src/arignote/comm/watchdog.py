"""Find out which worker is causing a hang, and enforce timeouts on blocking MPI calls.

Most libraries report only "collective 4711 timed out", and someone has to search 64 machines for
the one that hangs. Here, waiting workers ask all others what they are waiting for. Only workers
that are waiting too reply, so those that do not reply are the late ones.

During a blocking MPI call the main thread runs no Python code, but other threads do, because the
call releases the GIL. One of those threads watches the call and ends the process after the
deadline.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from arignote.base.log import logger

_QUERY, _ANSWER = 1, 2
_PATIENCE_SECONDS = 2.0


class StatusQueries(ABC):
    """Asks the other ranks which operation they are waiting for, over a separate channel.

    Used by the waiting thread, or by the watchdog's thread while the main thread is inside MPI.
    """

    def __init__(self, rank: int, size: int) -> None:
        self._others = [other for other in range(size) if other != rank]
        self._answers: dict[int, str] = {}
        self._lock = threading.Lock()
        self._is_closed = False

    def answer(self, what: str) -> None:
        """Reply to pending status queries with `what`, the operation this worker is waiting for."""
        with self._lock:
            if self._is_closed:
                return
            # Read the answers first: their senders may have sent a query earlier, and this worker
            # may stop polling once it has all answers.
            self._answers |= {source: text.decode() for source, text in self._arrived(_ANSWER)}
            if askers := [source for source, _ in self._arrived(_QUERY)]:
                self._send(what.encode(), askers, _ANSWER)

    def ask(self, what: str) -> dict[int, str]:
        """Query the other workers, and return the operation that each responding rank waits for."""
        with self._lock:
            if self._is_closed:
                return {}
            # Late answers to an earlier query would be out of date.
            self._arrived(_ANSWER)
            self._answers = {}
            # Ask before answering: a worker that has all its answers may move on.
            self._send(b"", self._others, _QUERY)
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while len(self._answers) < len(self._others) and time.monotonic() < deadline:
            time.sleep(0.01)
            self.answer(what)
        return dict(self._answers)

    def close(self) -> None:
        """Stop sending and answering status queries."""
        # Receive queries that arrived while this worker was not waiting.
        self.answer("the end")
        with self._lock:
            self._is_closed = True

    @abstractmethod
    def _send(self, text: bytes, ranks: Sequence[int], tag: int) -> None:
        """Send `text` to each of these ranks, without waiting."""

    @abstractmethod
    def _arrived(self, tag: int) -> list[tuple[int, bytes]]:
        """Receive all pending messages with `tag`, and return them as (source, text) pairs."""


class Watchdog:
    """Calls `on_expiry(what)` from its own thread when a guarded block lasts too long.

    Args:
        on_wait: called with `what` and the block's start time at every poll before the timeout.
            If it raises an error, the error is logged and the timeout still applies.
    """

    def __init__(
        self,
        on_expiry: Callable[[str], None],
        poll_seconds: float = 0.5,
        on_wait: Callable[[str, float], None] = lambda what, begun: None,
    ) -> None:
        self._on_expiry = on_expiry
        self._on_wait = on_wait
        self._poll_seconds = poll_seconds
        self._guarded: tuple[str, float, float] | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)
        self._thread.start()

    @contextmanager
    def guard(self, what: str, timeout_seconds: float) -> Iterator[None]:
        """Monitor the block, and call `on_expiry` if it takes longer than `timeout_seconds`."""
        self._guarded = (what, time.monotonic(), timeout_seconds)
        try:
            yield
        finally:
            self._guarded = None

    def close(self) -> None:
        """Stop the thread."""
        self._closed.set()
        self._thread.join()

    def _watch(self) -> None:
        failed_in = None
        while not self._closed.wait(self._poll_seconds):
            guarded = self._guarded
            if guarded is None:
                continue
            what, begun, timeout_seconds = guarded
            if time.monotonic() - begun > timeout_seconds:
                self._on_expiry(what)
                return
            try:
                self._on_wait(what, begun)
            except Exception as error:
                # If this thread ended, no later MPI call would have a timeout.
                if failed_in is not guarded:
                    logger.warning(f"an error occurred while waiting for {what}: {error}")
                failed_in = guarded
