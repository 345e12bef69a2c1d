"""All-gathers that cross the network while the worker computes, several at a time.

Each worker sends its message to every other one directly, so the latency counts once. MPI moves
data only inside its calls, so a thread polls the open requests, and sleeps between the polls.
"""

from __future__ import annotations

import threading
from collections import deque
from dataclasses import dataclass, field

from arignote.base.lazy import torch
from arignote.comm.base import Communicator, Request
from arignote.comm.ring import plain_bytes

_TAG = 1
_LONGEST_NAP_SECONDS = 0.005


@dataclass(eq=False)
class Gather:
    """An all-gather that has been started."""

    requests: deque[Request] = field(default_factory=deque)
    """Those that are not known to be complete."""


class Gathers:
    """Starts and completes all-gathers on `comm`, which nobody else may use.

    Args:
        link_mbit: the rough rate of the link, or 0. It decides how often the thread polls.
    """

    def __init__(self, comm: Communicator, link_mbit: int) -> None:
        self.comm, self._piece_bytes = comm, plain_bytes(comm, link_mbit)
        # A poll may take only one piece from each socket, and the rate may be higher than we know.
        self._nap_seconds = min(max(0.1 / max(link_mbit, 1), 0.0005), _LONGEST_NAP_SECONDS)
        self._open: deque[Gather] = deque()
        self._lock = threading.Condition()
        """Only one thread may use the communicator at a time."""
        self._thread: threading.Thread | None = None
        self._is_polling = False

    def start(self, rows: torch.Tensor) -> Gather:
        """Begin to fill `rows[q]`, a contiguous vector of bytes, with that of worker q."""
        comm, gather = self.comm, Gather()
        pieces = [row.split(self._piece_bytes) for row in rows]
        with self._lock:
            for number, own in enumerate(pieces[comm.rank]):
                for other in comm.others:
                    gather.requests.append(comm.receive(pieces[other][number], other, _TAG))
                    gather.requests.append(comm.send(own, other, _TAG))
            self._open.append(gather)
            # On one host there is no network, and a wait copies the messages at once.
            # Gloo has a thread of its own.
            may_poll = comm.thread_multiple and comm.host_count > 1 and not comm.uses_gloo
            # Some versions of Python start no thread in an exit handler, where a script's run ends.
            if may_poll and not self._is_polling and threading.main_thread().is_alive():
                self._is_polling = True
                self._thread = threading.Thread(target=self._poll, name="gathers", daemon=True)
                self._thread.start()
        return gather

    def wait(self, gather: Gather, what: str) -> None:
        """Wait until the others' messages have arrived, and this worker's own has left.

        Raises:
            LostWorkerError: a worker did not respond before the deadline.
        """
        with self._lock:
            try:
                self.comm.wait(list(gather.requests), what)
            except BaseException:
                self.abandon()
                raise
            if gather in self._open:
                self._open.remove(gather)

    def abandon(self) -> None:
        """Give up all open gathers, because the run ends with an error."""
        with self._lock:
            self.comm.abandon(list(self._open))
            self._open.clear()

    def _poll(self) -> None:
        with self._lock:
            # After an error in a script, no thread may be inside MPI when that is finalized.
            while self._open and threading.main_thread().is_alive():
                if _has_ended(self._open[0]):
                    self._open.popleft()
                else:
                    self._lock.wait(self._nap_seconds)
            self._is_polling = False

    def close(self) -> None:
        """Free the communicator, when all gathers have been waited for; collective."""
        if self._thread is not None:
            self._thread.join()
        self.comm.close()


def _has_ended(gather: Gather) -> bool:
    requests = gather.requests
    while requests and requests[0].done():
        requests.popleft()
    return not requests
