"""The communicator interface behind Arignote's torch.distributed backend, for MPI and Gloo."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import numpy.typing as npt
import torch

from arignote.base.errors import LostWorkerError
from arignote.comm.diagnosis import Diagnosing

_TAG = 0


class Message(Protocol):
    """The handle for a pending point-to-point send or receive within a process group."""

    peer: int | None
    """The other member's rank; None until it is known."""
    awaited: bool
    """Whether a thread of the script is polling it."""
    error: Exception | None
    """The error with which the message failed, if any."""

    def done(self) -> bool:
        """Return whether the message has completed or failed, without blocking."""


class Mailbox(Protocol):
    """Sends and receives contiguous CPU tensors point-to-point, independently of collectives."""

    largest_tag: int

    def send(self, data: torch.Tensor, to: int, tag: int) -> Message:
        """Start sending `data` to rank `to`."""

    def receive(
        self, data: torch.Tensor, source: int | None, tag: int, arrived: Callable[[], object]
    ) -> Message:
        """Start receiving from `source` (any rank if None), and call `arrived` on completion."""


class GroupCommunicator(Diagnosing):
    """The communicator of a torch.distributed process group, with all or some of the workers.

    It keeps the storage of tensors resizable, which FSDP requires.
    """

    mailbox: Mailbox
    timeout_name = "the timeout of init_process_group"
    aborted = False
    """Whether all waits should fail at once."""

    @abstractmethod
    def gather_bytes(self, own: bytes, what: str) -> bytes:
        """All-gather equal-length byte strings, and return them concatenated in rank order."""

    @abstractmethod
    def gather_rows(self, row: npt.NDArray[Any], what: str) -> npt.NDArray[Any]:
        """All-gather the NumPy array `row` into an array of shape (size, *row.shape)."""

    @abstractmethod
    def gather_vectors(self, vector: torch.Tensor, what: str) -> torch.Tensor:
        """All-gather a short 1-D tensor, and return a matrix with one row per rank."""

    @abstractmethod
    def broadcast_from(self, root: int, data: torch.Tensor, what: str) -> None:
        """Broadcast the contiguous CPU tensor `data` from rank `root` in place."""

    @abstractmethod
    def wait_at_most(
        self, seconds: float, done: Callable[[], bool], what: str, peers: Sequence[int] = ()
    ) -> bool:
        """Poll `done` for up to `seconds`, and return whether it became true."""

    def stop_threads(self) -> None:
        """Stop the background threads. The communicator remains usable."""

    def exchange(
        self, sends: Mapping[int, torch.Tensor], receives: Mapping[int, torch.Tensor], what: str
    ) -> None:
        """Send and receive contiguous CPU tensors, keyed by peer rank, and wait for completion.

        The sender and the receiver must both know the size of each tensor.
        """
        requests = [self.receive(data, source, _TAG) for source, data in receives.items()]
        requests += [self.send(data, to, _TAG) for to, data in sends.items()]
        self.wait(requests, what)

    def wait_for_message(self, message: Message, what: str, seconds: float) -> None:
        """Wait until a point-to-point send or receive is complete.

        Raises:
            LostWorkerError: the wait took longer than `seconds`. The caller can wait again.
            UserError: the message and the receiving tensor differ in size.
        """
        peers = [] if message.peer is None else [message.peer]
        message.awaited = True
        try:
            done = message.done() or self.wait_at_most(seconds, message.done, what, peers)
        finally:
            message.awaited = False
        if not done:
            raise LostWorkerError(
                f"{what} timed out after {seconds:g} s. Check that the other worker makes the "
                f"matching call, or increase the timeout passed to wait() or {self.timeout_name}."
            )
        if message.error is not None:
            raise message.error

    def still_waiting(self, what: str, begun: float, peers: Sequence[int] = ()) -> None:
        if self.aborted:
            raise LostWorkerError(f"{what} did not finish because the process group was aborted")
        super().still_waiting(what, begun, peers)
