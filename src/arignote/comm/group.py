"""What a process group of torch.distributed needs of its communicator, over MPI or over gloo."""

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
    """A message between two members that is being sent or received."""

    peer: int | None
    """The other member's rank; None until it is known."""
    awaited: bool
    """Whether a thread of the script is polling it."""
    error: Exception | None
    """What was wrong with it, once it is done."""

    def done(self) -> bool:
        """Return whether it is complete or has failed, without waiting."""


class Mailbox(Protocol):
    """Carries contiguous CPU tensors between two members, apart from all collectives."""

    largest_tag: int

    def send(self, data: torch.Tensor, to: int, tag: int) -> Message:
        """Start to send `data`."""

    def receive(
        self, data: torch.Tensor, source: int | None, tag: int, arrived: Callable[[], object]
    ) -> Message:
        """Start to receive from one member or any, and call `arrived` once `data` is filled."""


class GroupCommunicator(Diagnosing):
    """Connects some workers of the run. It never makes the storage of a tensor unresizable."""

    mailbox: Mailbox
    timeout_name = "the timeout of init_process_group"
    aborted = False
    """Whether all waits should fail at once."""

    @abstractmethod
    def gather_bytes(self, own: bytes, what: str) -> bytes:
        """Gather `own`, which has the same length on all workers, in the order of ranks."""

    @abstractmethod
    def gather_rows(self, row: npt.NDArray[Any], what: str) -> npt.NDArray[Any]:
        """Gather all workers' `row` in an array of shape (size, *row.shape)."""

    @abstractmethod
    def gather_vectors(self, vector: torch.Tensor, what: str) -> torch.Tensor:
        """Gather all workers' short `vector` as the rows of a matrix."""

    @abstractmethod
    def broadcast_from(self, root: int, data: torch.Tensor, what: str) -> None:
        """Replace `data`, a contiguous CPU tensor, by that of `root`."""

    @abstractmethod
    def wait_at_most(
        self, seconds: float, done: Callable[[], bool], what: str, peers: Sequence[int] = ()
    ) -> bool:
        """Poll `done` for `seconds` instead of `timeout_seconds`; return whether it became true."""

    def stop_threads(self) -> None:
        """End the threads of this communicator, which can still be used afterward."""

    def exchange(
        self, sends: Mapping[int, torch.Tensor], receives: Mapping[int, torch.Tensor], what: str
    ) -> None:
        """Send and receive contiguous CPU tensors, by the other's rank; both know all sizes."""
        requests = [self.receive(data, source, _TAG) for source, data in receives.items()]
        requests += [self.send(data, to, _TAG) for to, data in sends.items()]
        self.wait(requests, what)

    def wait_for_message(self, message: Message, what: str, seconds: float) -> None:
        """Wait until a message of the mailbox is complete.

        Raises:
            LostWorkerError: it took longer than `seconds`. It may still be waited for again.
            UserError: it does not have the size of its tensor.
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
