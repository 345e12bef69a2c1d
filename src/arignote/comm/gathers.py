"""All-gathers that cross the network while the worker computes, several at a time.

Each worker sends its row to every other one directly, so the latency counts once. MPI moves data
only inside its calls, so a thread polls the open requests, and sleeps between the polls.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from arignote.base.lazy import torch
from arignote.comm.base import Communicator, Request
from arignote.comm.ring import message_bytes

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
        self.comm, self._piece_bytes = comm, message_bytes(link_mbit)
        # A poll may take only one piece from each socket, and the rate may be higher than we know.
        self._nap_seconds = min(max(0.1 / max(link_mbit, 1), 0.0005), _LONGEST_NAP_SECONDS)
        self._open: deque[Gather] = deque()
        self._changed = threading.Condition()
        """It also lets only one thread use the communicator at a time."""
        self._is_closed = False
        self._thread: threading.Thread | None = None

    def start(self, rows: torch.Tensor) -> Gather:
        """Begin to fill `rows[q]`, a contiguous vector of bytes, with that of worker q."""
        comm, gather = self.comm, Gather()
        pieces = [row.split(self._piece_bytes) for row in rows]
        with self._changed:
            for number, own in enumerate(pieces[comm.rank]):
                for other in comm.others:
                    gather.requests.append(comm.receive(pieces[other][number], other, _TAG))
                    gather.requests.append(comm.send(own, other, _TAG))
            self._open.append(gather)
            self._changed.notify()
        # On one host there is no network, and a wait copies the messages at once.
        if self._thread is None and comm.thread_multiple and comm.host_count > 1:
            self._thread = threading.Thread(target=self._poll, name="gathers", daemon=True)
            self._thread.start()
        return gather

    def wait(self, gather: Gather, what: str) -> None:
        """Wait until the rows have arrived, and this worker's own has left.

        Raises:
            LostWorkerError: a worker did not respond before the deadline.
        """
        with self._changed:
            if gather in self._open:
                self._open.remove(gather)
            try:
                self.comm.wait(list(gather.requests), what)
            except BaseException:
                self.abandon([gather])
                raise
            gather.requests.clear()

    def abandon(self, others: Sequence[Gather] = ()) -> None:
        """Give up all open gathers, because the run ends with an error."""
        with self._changed:
            self.comm.abandon([*others, *self._open])
            self._open.clear()

    def _poll(self) -> None:
        with self._changed:
            while not self._is_closed:
                # A worker may end with an error, and must not be polling when MPI is finalized.
                if not threading.main_thread().is_alive():
                    return
                while self._open and _has_ended(self._open[0]):
                    self._open.popleft()
                self._changed.wait(self._nap_seconds if self._open else None)

    def close(self) -> None:
        """End the thread and free the communicator, when all gathers are complete; collective."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join()
        self.comm.close()


def _has_ended(gather: Gather) -> bool:
    requests = gather.requests
    while requests and requests[0].done():
        requests.popleft()
    return not requests
