"""A counter shared by all workers that assigns each batch to exactly one worker.

Asynchronous rules use it to distribute batches: with n workers, batch number t is part t mod n of
step t // n, as if the workers were synchronous. So a slow worker takes fewer batches, every sample
is used once, and the learning rate depends only on t.

On one host, the counter is in shared memory. Across hosts it is on worker 0, where a thread answers
the other workers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import torch

from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.comm.messages import Client, Mailbox, PeerMessage, Reply, RequestServer
from arignote.comm.shared_memory import SharedRows

_WHAT = "the counter of the batches"
_NO_END = 2**62
_TAKE, _PREFETCH, _STOP, _READ = range(4)
_NONE, _LATER = -1, -2
"""_NONE means that no batch number is left, and _LATER that the next one cannot be prefetched."""


def new_state() -> npt.NDArray[np.int64]:
    """Return the initial counter state: [next number, exclusive upper bound]."""
    return np.array([0, _NO_END])


def answer(
    state: npt.NDArray[np.int64], operation: int, limit: int = 0, extra: int = 0
) -> list[int]:
    """Apply a take, prefetch, stop or read operation to the counter `state` in place.

    Args:
        limit: the exclusive upper bound on the number. For _STOP, see `BatchCounter.stop`.
        extra: for _TAKE, the smallest number to take; for _PREFETCH, see `spare` in
            `BatchCounter.prefetch`.

    Returns:
        The number taken, _NONE or _LATER; for _STOP and _READ see `BatchCounter.read`.
    """
    following, end = map(int, state)
    last = min(limit, end)
    if operation == _STOP:
        state[1] = min(end, -(-following // limit) * limit)
    if operation in (_STOP, _READ):
        return [following, int(state[1] < _NO_END)]
    if operation == _PREFETCH and 0 < last - following <= extra:
        return [_LATER]
    number = max(following, extra) if operation == _TAKE else following
    if number >= last:
        return [_NONE]
    state[0] = number + 1
    return [number]


class BatchCounter(ABC):
    """A counter shared by all workers that hands out the batch numbers 0, 1, 2, and so on.

    Args:
        prefetch: whether to take the next number early, so that its batch can be loaded ahead.
    """

    prefetched: int | None = None
    """The number that the next `take` will return, if already known."""

    def __init__(self, *, prefetch: bool = False) -> None:
        self._early = prefetch

    @abstractmethod
    def _call(self, operation: int, limit: int = 0, extra: int = 0) -> Sequence[float]:
        """Apply an operation to the shared counter state, and return the result of `answer`."""

    def take(self, limit: int, first: int = 0) -> int | None:
        """Claim the next batch number that is at least `first`, or return None if none is left.

        No number is left once the counter has reached `limit` or the bound set by `stop`.
        """
        if self.prefetched is not None:
            number, self.prefetched = self.prefetched, None
            return number
        number = self._requested()
        if number == _LATER:
            number = int(self._call(_TAKE, limit, first)[0])
        return None if number == _NONE else number

    def _requested(self) -> int:
        """Return the reply to the pending prefetch request, or `_LATER` if there is none."""
        return _LATER

    def prefetch(self, limit: int, spare: int) -> None:
        """Claim the next batch number in advance, if that saves time.

        The last `spare` numbers cannot be prefetched. Otherwise, at the end of an epoch, a slow
        worker could hold two batches, and the other workers would sit idle instead of processing
        the second batch.
        """
        if self._early:
            number = int(self._call(_PREFETCH, limit, spare)[0])
            self.prefetched = None if number < 0 else number

    def stop(self, multiple: int) -> None:
        """Stop the counter at the next multiple of `multiple`, so the current step can finish."""
        self._call(_STOP, multiple)

    def read(self) -> tuple[int, bool]:
        """Return the next batch number, and whether `stop` has been called."""
        number, stopped, *_ = self._call(_READ)
        return int(number), bool(stopped)

    def close(self) -> None:  # noqa: B027 (most hold nothing)
        """Release the counter's resources. All ranks must call this."""


class SharedCounter(BatchCounter):
    """A batch counter in shared memory, protected by a lock, for workers on a single host.

    All ranks must construct it together.
    """

    def __init__(self, comm: Communicator, *, prefetch: bool = False) -> None:
        super().__init__(prefetch=prefetch)
        self._shared = SharedRows(comm, 2, torch.int64, rows=1, locks=1)
        self._state = self._shared.row(0).numpy()
        if comm.rank == 0:
            self._state[:] = new_state()
        comm.synchronize(_WHAT)

    def _call(self, operation: int, limit: int = 0, extra: int = 0) -> Sequence[float]:
        with self._shared.locks.held(0, _WHAT):
            return answer(self._state, operation, limit, extra)

    def close(self) -> None:
        self._shared.close()


class RemoteCounter(BatchCounter):
    """A batch counter served by worker 0, for workers on multiple hosts.

    All ranks must construct it together. A request may take longer than a step of a small model, so
    a worker requests its next number while it computes. With `prefetch`, it already knows the next
    number while it trains on the current batch, and has requested the one after that.

    Raises:
        UserError: this MPI library only supports one thread.
    """

    def __init__(self, comm: Communicator, *, prefetch: bool = False) -> None:
        if not comm.thread_multiple:
            raise UserError(
                f"{comm.library} supports only one thread, but asynchronous rules need a second "
                "thread to distribute batches across multiple hosts. Use a synchronous rule such "
                "as diloco, which does not need that thread."
            )
        super().__init__(prefetch=prefetch)
        self._request: PeerMessage | None = None
        """The pending request for the next number."""
        box = Mailbox(comm.split(0))
        self._server: RequestServer | None = None
        if comm.rank == 0:
            state = new_state()

            def handle(source: int, numbers: Sequence[float], payload: object) -> Reply:
                operation, limit, extra, *_ = map(int, numbers)
                return answer(state, operation, limit, extra), None

            self._server = RequestServer(box, handle, clients=comm.size - 1)
            self._server.start()
        self._client = Client(box, [0], self._server)

    def _begin(self, *numbers: int) -> PeerMessage:
        return self._client.request(0, numbers)

    def _finish(self, request: PeerMessage) -> Sequence[float]:
        return self._client.finish(request, _WHAT)[1:]

    def _call(self, operation: int, limit: int = 0, extra: int = 0) -> Sequence[float]:
        return self._finish(self._begin(operation, limit, extra))

    def _requested(self) -> int:
        request, self._request = self._request, None
        return _LATER if request is None else int(self._finish(request)[0])

    def prefetch(self, limit: int, spare: int) -> None:
        if self._server is not None:
            super().prefetch(limit, spare)
        elif not self._early:
            self._request = self._begin(_PREFETCH, limit, spare)
        else:
            # The request was sent one batch ago, except for the first batch of an epoch.
            request = self._request or self._begin(_PREFETCH, limit, 2 * spare)
            self._request = None
            number = int(self._finish(request)[0])
            if number >= 0:
                self.prefetched = number
                self._request = self._begin(_PREFETCH, limit, 2 * spare)

    def close(self) -> None:
        self._client.close(_WHAT)


def open_counter(comm: Communicator, *, prefetch: bool = False) -> BatchCounter:
    """Create a batch counter that all workers share. All ranks must call this.

    Args:
        prefetch: see `BatchCounter`.
    """
    return (SharedCounter if comm.host_count == 1 else RemoteCounter)(comm, prefetch=prefetch)
