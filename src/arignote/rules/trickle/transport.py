"""The all-gathers of `trickle` that are in flight, and the layout of their messages.

A message has a header with control flags and samples of the step, then the encoded step
(`code.py`), and then the rates of weight decay.

A sender is a worker, or all workers of a host that `bsp` keeps equal. Then only the first of them
uses the network, and broadcasts what it receives.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.comm.base import Communicator
from arignote.comm.gathers import Gather, Gathers

SAMPLE_ELEMENTS = 512
_FLAG_BYTES = 4
HEADER_BYTES = _FLAG_BYTES + 2 * SAMPLE_ELEMENTS
"""The flags, and some elements of the step in bfloat16."""
RATE_BYTES = 4
"""A message ends with the rate of weight decay of each tensor, in float32."""


class Flags(NamedTuple):
    """The control flags of one sender, or whether any sender has set them."""

    stop: bool = False
    has_replaced: bool = False
    leaving: bool = False
    """It makes no step now, but validates, saves or ends, and so sends only a header."""


@dataclass
class AllGather:
    """The messages of all senders from one step."""

    first_slot: int
    """The row of `Transport.buffer` for the first sender. The others follow it."""
    parts: list[Gather] = field(default_factory=list)
    """The headers travel apart from the rest, because a sender that leaves sends no more."""
    has_arrived: bool = False


class Transport:
    """Sends each step's message to all other senders; building it is collective.

    Args:
        host_comm: this worker and those that send together with it, if there are any.
    """

    def __init__(self, comm: Communicator, host_comm: Communicator | None, link_mbit: int) -> None:
        self._comm = comm
        self._host_comm: Communicator | None = None
        first = comm.rank
        if host_comm is not None and host_comm.size > 1:
            self._host_comm = host_comm
            first = comm.neighbors[0]
        self.firsts: list[int] = comm.allgather_object(first, "the start of trickle")
        """For each worker, the rank of the one that sends for it."""
        senders = sorted(set(self.firsts))
        self.shares = [self.firsts.count(sender) / comm.size for sender in senders]
        """The weight of each sender in a mean: the fraction of the workers that it sends for."""
        self.sender = senders.index(first)
        self.senders = len(senders)
        self.uses_network = first == comm.rank
        self.gathers = Gathers(comm.split(int(self.uses_network)), link_mbit)
        self.in_flight: deque[AllGather] = deque()
        """The all-gathers that the common weights lack, oldest first. Some may have arrived."""
        self.buffer = torch.zeros(0, 0, dtype=torch.uint8, device="cpu")
        """A ring buffer with one message in each row, which is called its slot."""
        self._rates_at = 0

    def reserve(self, steps: int, encoded_bytes: int, tensors: int) -> None:
        """Forget the all-gathers, which must have arrived, and make room for so many steps."""
        self.in_flight.clear()
        self._rates_at = encoded_bytes
        message_bytes = encoded_bytes + RATE_BYTES * tensors
        self.buffer = self.buffer.new_zeros(steps * self.senders, message_bytes)

    def next_gather(self) -> AllGather:
        """Return an all-gather with free slots, which is not started yet."""
        if not self.in_flight:
            return AllGather(0)
        after_newest = self.in_flight[-1].first_slot + self.senders
        return AllGather(after_newest % len(self.buffer))

    def messages(self, gather: AllGather) -> torch.Tensor:
        """Return a view of the messages of all senders."""
        return self.buffer[gather.first_slot : gather.first_slot + self.senders]

    def encoded(self, gather: AllGather) -> torch.Tensor:
        """Return a view of the messages of all senders, without their rates of weight decay."""
        return self.messages(gather)[:, : self._rates_at]

    def decay_rates(self, gather: AllGather) -> torch.Tensor:
        """Return a view of the rates of weight decay, of shape (senders, tensors)."""
        return self.messages(gather)[:, self._rates_at :].view(torch.float32)

    def samples(self, gather: AllGather) -> torch.Tensor:
        """Return a view of the elements in the headers of all senders."""
        return self.messages(gather)[:, _FLAG_BYTES:HEADER_BYTES].view(torch.bfloat16)

    def flags(self, gather: AllGather) -> Flags:
        """Return the flags that any sender has set in an all-gather that has arrived."""
        of_senders = self.messages(gather)[:, : len(Flags._fields)]
        return Flags(*of_senders.bool().any(0).tolist())

    def send(self, gather: AllGather, flags: Flags, what: str) -> int:
        """Start an all-gather whose own slot is written; return the bytes this worker sends."""
        messages = self.messages(gather)
        counts = np.array(flags)
        if self._host_comm is not None:
            counts = np.array(self._host_comm.allreduce_scalars(flags, what))
        messages.numpy()[self.sender, : len(flags)] = counts > 0
        self.in_flight.append(gather)
        if not self.uses_network:
            return 0
        # The timeout may have changed since the communicator was split.
        self.gathers.comm.timeout_seconds = self._comm.timeout_seconds
        self.gathers.comm.timeout_name = self._comm.timeout_name
        parts = [messages[:, :HEADER_BYTES]]
        if not flags.leaving:
            parts.append(messages[:, HEADER_BYTES:])
        gather.parts = [self.gathers.start(part) for part in parts]
        return (self.senders - 1) * sum(part.shape[1] for part in parts)

    def wait(self, gather: AllGather, what: str) -> None:
        """Wait until an all-gather has arrived; collective among the workers of a sender.

        Raises:
            LostWorkerError: a worker did not respond before the deadline.
            UserError: some senders have ended their loop, and others have not.
        """
        if gather.has_arrived:
            return
        messages = self.messages(gather)
        for part in gather.parts:
            self.gathers.wait(part, what)
            if self.flags(gather).leaving:
                break  # A sender that leaves sends only its header.
        if self._host_comm is not None:
            # The worker that uses the network must time out first, since it knows who is missing.
            self._host_comm.timeout_seconds = 2 * self._comm.timeout_seconds
            self._host_comm.broadcast_(messages, what)
            self._host_comm.timeout_seconds = self._comm.timeout_seconds
        gather.has_arrived = True
        leaving = messages[:, Flags._fields.index("leaving")].tolist()
        if any(leaving) and not all(leaving):
            self.gathers.abandon()
            gone = round(self._comm.size * float(np.dot(leaving, self.shares)))
            raise UserError(
                f"{gone} of {self._comm.size} workers ended their loop while others are at {what}: "
                "give every worker the same number of batches"
            )

    def synchronize(self, what: str) -> None:
        """Wait for all all-gathers, and check that no sender has made more steps; collective."""
        self.send(self.next_gather(), Flags(leaving=True), what)
        self.wait_for_all(what)
        self.in_flight.pop()

    def wait_for_all(self, what: str) -> None:
        """Wait until all all-gathers have arrived; see `wait`."""
        for gather in self.in_flight:
            self.wait(gather, what)
