"""Point-to-point messages over MPI, which implement torch.distributed's `isend` and `irecv`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from arignote.base.errors import UserError
from arignote.comm.base import Peer

if TYPE_CHECKING:
    import torch

_LARGEST_MESSAGE = 1 << 30
"""The maximum number of bytes in one MPI message, since MPI counts are 32-bit integers."""
_BUSY_SECONDS, _IDLE_SECONDS = 0.001, 0.05
"""How often the thread of a `Mailbox` polls, with and without pending messages."""


def buffers(mpi: Any, tensor: torch.Tensor) -> list[Any]:
    """Return MPI buffers for a contiguous CPU tensor, split to fit MPI's message size limit.

    The caller must keep the tensor alive. `Tensor.numpy` would do that, but it makes the storage
    unresizable forever, and FSDP frees parameters by resizing their storage.
    """
    address, size = tensor.data_ptr(), tensor.nbytes
    if size <= _LARGEST_MESSAGE:
        return [mpi.buffer.fromaddress(address, size)]
    return [
        mpi.buffer.fromaddress(address + start, min(_LARGEST_MESSAGE, size - start))
        for start in range(0, size, _LARGEST_MESSAGE)
    ]


class Mailbox:
    """Starts nonblocking MPI sends and receives, and polls them in a background thread.

    MPI only makes progress inside its calls. Without our thread, a long message would not arrive
    until its sender waits for it.

    Args:
        comm: an mpi4py communicator that is not used for other point-to-point messages.
        peers: the members of `comm`.

    Attributes:
        pending: the messages that are not complete; they keep their tensors alive.
        balance: the number of messages sent minus the number received.
    """

    def __init__(self, comm: Any, peers: Sequence[Peer]) -> None:
        from mpi4py import MPI

        self.mpi, self.comm, self.peers = MPI, comm, peers
        self.pending: set[Message] = set()
        self.balance = 0
        self.largest_tag: int = MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767
        self.lock = threading.Lock()
        """MPI does not allow two threads to test the same request concurrently."""
        self._thread: threading.Thread | None = None
        self._stopped = threading.Event()
        self._may_poll = MPI.Query_thread() == MPI.THREAD_MULTIPLE

    def send(self, data: torch.Tensor, to: int, tag: int) -> Message:
        """Start sending a contiguous CPU tensor to rank `to`."""
        parts = buffers(self.mpi, data)
        return self._add(
            Message(self, [self.comm.Isend(part, to, tag) for part in parts], data, to)
        )

    def receive(
        self, data: torch.Tensor, source: int | None, tag: int, arrived: Callable[[], object]
    ) -> Message:
        """Start receiving a message into the contiguous CPU tensor `data`, whose size must match.

        Args:
            source: the sender; None means any member.
            arrived: called once the message is in `data`.

        Raises:
            UserError: `source` is None, but the message is so large that it is sent in chunks,
                which could come from different senders.
        """
        parts = buffers(self.mpi, data)
        if source is None and len(parts) > 1:
            raise UserError(
                f"recv: a tensor of {data.nbytes} bytes is too large to receive without src (the "
                f"limit is {_LARGEST_MESSAGE} bytes). Pass the rank of the sender as src."
            )
        start = self.mpi.ANY_SOURCE if source is None else source
        requests = [self.comm.Irecv(part, start, tag) for part in parts]
        return self._add(Message(self, requests, data, source, arrived))

    def _add(self, message: Message) -> Message:
        with self.lock:
            self.pending.add(message)
            self.balance += -1 if message.arrived else 1
            if self._thread is None and self._may_poll:
                self._stopped.clear()
                self._thread = threading.Thread(target=self._poll, name="messages", daemon=True)
                self._thread.start()
        return message

    def _poll(self) -> None:
        unattended: list[Message] = []
        while not self._stopped.wait(_BUSY_SECONDS if unattended else _IDLE_SECONDS):
            unattended = [one for one in self.pending.copy() if not (one.awaited or one.done())]

    def stop(self) -> None:
        """Stop the polling thread. The next send or receive restarts it."""
        thread = self._thread
        if thread is not None:
            self._stopped.set()
            thread.join()
            self._thread = None


class Message:
    """The handle for a pending MPI send or receive of one tensor.

    Attributes:
        peer: the other member's rank; None until it is known.
        arrived: called when a receive completes. None for a send.
        awaited: whether a thread of the script is polling it.
        error: the error with which the message failed, if any.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        requests: list[Any],
        data: torch.Tensor,
        peer: int | None,
        arrived: Callable[[], object] | None = None,
    ) -> None:
        self.peer, self.arrived = peer, arrived
        self.awaited = False
        self.error: Exception | None = None
        self._mailbox, self._requests, self._data = mailbox, requests, data
        self._status = mailbox.mpi.Status()
        self._bytes = 0

    def done(self) -> bool:
        """Return whether the message has completed or failed, without blocking."""
        mailbox, mpi = self._mailbox, self._mailbox.mpi
        with mailbox.lock:
            if not self._requests:
                return True
            try:
                while self._requests:
                    if not self._requests[0].Test(self._status):
                        return False
                    self._bytes += self._status.Get_count(mpi.BYTE)
                    del self._requests[0]
                self._finish()
            except mpi.Exception as error:
                too_long = error.Get_error_class() == mpi.ERR_TRUNCATE
                self.error = self._wrong_size("more") if too_long else error
                # The message stays in `pending`, since MPI may still use its other chunks.
                self._requests = []
            else:
                mailbox.pending.discard(self)
        return True

    def _finish(self) -> None:
        if self.arrived is None:
            return
        if self._bytes != self._data.nbytes:
            self.error = self._wrong_size(self._bytes)
            return
        self.peer = self._status.Get_source()
        try:
            self.arrived()
        except RuntimeError as error:
            # This may run in the mailbox's thread, so the error is raised by whoever waits.
            self.error = error

    def _wrong_size(self, size: int | str) -> UserError:
        source = self._status.Get_source() if self.peer is None else self.peer
        return UserError(
            f"recv: {self._mailbox.peers[source]} sent {size} bytes, but the receiving tensor has "
            f"{self._data.nbytes} bytes. Both tensors must have the same shape and dtype."
        )
