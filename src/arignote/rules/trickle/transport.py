"""The all-gathers of `trickle` that are in flight, and the layout of their messages.

A message has a header with control flags, the encoded step (`code.py`), and a tail. That has the
rate of weight decay of each tensor, and samples of the step (`coefficients.py`). While the amount
follows the link, the sender's timing travels in front of the header (`follower.py`).

With slices, the encoded steps take two hops (`slices.py`), and their mean has one more slot.

A sender is a worker, or all workers of a host that `bsp` keeps equal. Then only the first of them
uses the network, and broadcasts what it receives.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from arignote.base import accelerator
from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.comm.base import Communicator
from arignote.comm.gathers import Gather, Gathers
from arignote.rules.trickle.background import Background
from arignote.rules.trickle.code import divide_up
from arignote.rules.trickle.follower import Timing
from arignote.rules.trickle.shared_link import SharedLink
from arignote.rules.trickle.slices import MEANS_TAG, Slices

HEADER_BYTES = 4
"""A byte for each of `Flags`, and one that aligns what follows."""
TIMING_BYTES = 8
"""A slot begins with a `Timing` in float32, which is not stored with the message."""
_POLLS_IN_A_STEP = 20
"""So many polls time a transfer well enough."""


class Flags(NamedTuple):
    """The control flags of one sender, or whether any sender has set them."""

    stop: bool = False
    has_replaced: bool = False
    leaving: bool = False
    """It makes no step now, but validates, saves or ends, and so sends only a header."""


class Tail(NamedTuple):
    """The numbers of the rates, which are float32, and of the samples, which are bfloat16."""

    rates: int = 0
    samples: int = 0

    @property
    def size(self) -> int:
        """The bytes, with those that align the next message."""
        return 4 * self.rates + 4 * divide_up(self.samples, 2)


@dataclass
class AllGather:
    """The messages of all senders from one step."""

    first_slot: int
    """The row of `Transport.buffer` for the first sender. The others follow it."""
    parts: list[Gather] = field(default_factory=list)
    """The headers travel apart from the rest, because a sender that leaves sends no more."""
    is_reduced: bool = False
    means: Gather | None = None
    """With slices, the second hop, once it has been started."""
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
        self._sender_of = [senders.index(one) for one in self.firsts]
        self.batch_sizes: list[float] = []
        """Those of all workers; empty if they weigh alike."""
        self.sender = senders.index(first)
        self.senders = len(senders)
        self.uses_network = first == comm.rank
        self.gathers = Gathers(comm.split(int(self.uses_network)), link_mbit)
        self.in_flight: deque[AllGather] = deque()
        """The all-gathers that the common weights lack, oldest first. Some may have arrived."""
        self.buffer = torch.zeros(0, 0, dtype=torch.uint8, device="cpu")
        """A ring buffer with one message in each row, which is called its slot."""
        self.device = self.buffer.device
        """Where the messages are computed."""
        self.background = Background()
        """It starts all transfers. Each step first waits for the jobs of the step before."""
        self.is_sliced = False
        self.slices: Slices | None = None
        """With slices, those of the current code, on the workers that use the network."""
        self.shared_link: SharedLink | None = None
        self._tail_at = 0
        self._tail = Tail()
        self._is_timed = False
        self._transfer_seconds = 0.0
        """How long the last message was arriving; 0 if that is unknown, or was already sent."""

    @property
    def shares(self) -> list[float]:
        """The weight of each sender in a mean: the fraction of the samples that it sends for."""
        sizes = np.bincount(self._sender_of, self.batch_sizes or None)
        shares: list[float] = (sizes / sizes.sum()).tolist()
        return shares

    def use_gpu(self, device: torch.device) -> None:
        """Pin the buffer, and wait for the messages of this GPU in a thread, if MPI allows one."""
        self.device = device
        if self.gathers.comm.thread_multiple:
            self.background.start(device)

    def reserve(self, steps: int, encoded_bytes: int, tail: Tail, *, is_timed: bool) -> None:
        """Forget the all-gathers, which must have arrived, and make room for so many steps.

        Args:
            encoded_bytes: the size of a message with its header, but without its tail.
            is_timed: whether the transfers are timed, and the timings are sent.
        """
        self.in_flight.clear()
        self._tail_at = encoded_bytes
        self._tail = tail
        # On one host there is no link to follow.
        self._is_timed = is_timed and self._comm.host_count > 1
        self._transfer_seconds = 0.0
        slot_bytes = TIMING_BYTES + encoded_bytes + tail.size
        size = steps * self._slots_per_step * slot_bytes
        memory = accelerator.host_memory(size, torch.uint8, self.device)
        self.buffer = memory.zero_().view(-1, slot_bytes)

    @property
    def _slots_per_step(self) -> int:
        return self.senders + self.is_sliced

    def next_gather(self) -> AllGather:
        """Return an all-gather with free slots, which is not started yet."""
        if not self.in_flight:
            return AllGather(0)
        after_newest = self.in_flight[-1].first_slot + self._slots_per_step
        return AllGather(after_newest % len(self.buffer))

    def slots(self, gather: AllGather) -> torch.Tensor:
        """Return a view of the rows of `buffer` for all senders."""
        return self.buffer[gather.first_slot : gather.first_slot + self.senders]

    def _slots_with_mean(self, gather: AllGather) -> torch.Tensor:
        return self.buffer[gather.first_slot : gather.first_slot + self._slots_per_step]

    def terms(self, gather: AllGather) -> dict[int, float]:
        """Return the slots that add up to the mean of the senders, each with its factor."""
        if self.is_sliced:
            return {gather.first_slot + self.senders: 1.0}
        return dict(enumerate(self.shares, gather.first_slot))

    def messages(self, gather: AllGather) -> torch.Tensor:
        """Return a view of the messages of all senders, without their timings."""
        return self.slots(gather)[:, TIMING_BYTES:]

    def encoded(self, gather: AllGather) -> torch.Tensor:
        """Return a view of all slots of a step, without timings and tails."""
        return self._slots_with_mean(gather)[:, TIMING_BYTES : TIMING_BYTES + self._tail_at]

    def _tails(self, gather: AllGather) -> torch.Tensor:
        return self.messages(gather)[:, self._tail_at :]

    def decay_rates(self, gather: AllGather) -> torch.Tensor:
        """Return a view of the rates of weight decay, of shape (senders, tensors)."""
        return self._tails(gather).view(torch.float32)[:, : self._tail.rates]

    def samples(self, gather: AllGather) -> torch.Tensor:
        """Return a view of the samples of the step, of shape (senders, samples)."""
        first = 2 * self._tail.rates
        return self._tails(gather).view(torch.bfloat16)[:, first : first + self._tail.samples]

    def flags(self, gather: AllGather) -> Flags:
        """Return the flags that any sender has set in an all-gather that has arrived."""
        of_senders = self.messages(gather)[:, : len(Flags._fields)]
        return Flags(*of_senders.bool().any(0).tolist())

    def has_replaced(self, gather: AllGather) -> bool:
        """Return that flag of any sender; before the all-gather has arrived, only of this one."""
        flags = self.buffer.numpy()[:, TIMING_BYTES + Flags._fields.index("has_replaced")]
        of_senders = flags[gather.first_slot : gather.first_slot + self.senders]
        return bool(of_senders.any() if gather.has_arrived else of_senders[self.sender])

    def clear_flag(self, gather: AllGather, name: str) -> None:
        """Clear a flag of all senders in an all-gather that has arrived."""
        self.messages(gather)[:, Flags._fields.index(name)] = 0

    def _timings(self, gather: AllGather) -> torch.Tensor:
        return self.slots(gather)[:, :TIMING_BYTES].view(torch.float32)

    def timing(self, gather: AllGather) -> Timing | None:
        """Return the longest times in an all-gather that has arrived, if all senders had some."""
        timings = self._timings(gather).numpy()
        if not (np.isfinite(timings).all() and timings.min() > 0):
            return None
        return Timing(*timings.max(0).tolist())

    def write_timing(self, gather: AllGather, step_seconds: float) -> None:
        """Put this sender's timing into an all-gather that is not started yet."""
        if not self._is_timed:
            return
        timing = Timing(step_seconds, self._transfer_seconds)
        if self.shared_link is not None:
            timing = self.shared_link.pooled(timing)
        self._timings(gather).numpy()[self.sender] = timing
        self._transfer_seconds = 0.0
        self.gathers.poll_every(step_seconds / _POLLS_IN_A_STEP)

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
        first_byte = 0 if self._is_timed else TIMING_BYTES
        headers = self.slots(gather)[:, first_byte : TIMING_BYTES + HEADER_BYTES]
        self._start_part(gather, self.gathers.start, headers)
        sent_bytes = (self.senders - 1) * headers.shape[1]
        if flags.leaving:
            return sent_bytes
        if self.slices is not None:
            return sent_bytes + self._scatter(gather, self.slices)
        bodies = messages[:, HEADER_BYTES:]
        self._start_part(gather, self.gathers.start, bodies)
        return sent_bytes + (self.senders - 1) * bodies.shape[1]

    def _start_part(self, gather: AllGather, start: Callable[..., Gather], *vectors: Any) -> None:
        self.background.run(lambda: gather.parts.append(start(*vectors, is_timed=self._is_timed)))

    def _scatter(self, gather: AllGather, slices: Slices) -> int:
        """Send each slice to its owner; return the bytes that this worker sends in both hops."""
        slots = self.slots(gather)
        tails = self._tails(gather)
        own = self.sender
        senders = range(self.senders)
        outgoing = [[*slices.of(slots[own], other), tails[own]] for other in senders]
        incoming = [[*slices.of(slots[other], own), tails[other]] for other in senders]
        self._start_part(gather, self.gathers.start_all_to_all, outgoing, incoming)
        mean = slices.of(slots[own], own)
        return sum(len(part) for q in senders if q != own for part in outgoing[q] + mean)

    def reduce(self, gather: AllGather, what: str) -> None:
        """Wait for the first hop. With slices, average the own one, and start the second hop."""
        if gather.has_arrived or gather.is_reduced or not self.uses_network:
            return
        headers, *bodies = gather.parts
        self.gathers.wait(headers, what)
        if self.flags(gather).leaving:
            return  # A sender that leaves sends only its header.
        self.gathers.wait(bodies[0], what)
        self._transfer_seconds = self.gathers.seconds_between(*gather.parts)
        if self.slices is None:
            return
        self._transfer_seconds *= 2  # The second hop has as many bytes.
        gather.is_reduced = True
        self.background.run(partial(self._send_mean, gather, self.slices, self.shares))

    def _send_mean(self, gather: AllGather, slices: Slices, shares: list[float]) -> None:
        slots = self._slots_with_mean(gather)
        slices.reduce(slots, shares)
        means = [slices.of(slots[-1], owner) for owner in range(self.senders)]
        own = [means[self.sender]] * self.senders
        gather.means = self.gathers.start_all_to_all(own, means, tag=MEANS_TAG)

    def reduce_due(self, delay: int, what: str) -> None:
        """With slices, begin the second hop of the messages that have had half of their delay."""
        age = (delay + 1) // 2
        if not self.is_sliced or len(self.in_flight) < age:
            return
        for gather in list(self.in_flight)[: len(self.in_flight) - age + 1]:
            self.reduce(gather, what)
            if self.flags(gather).leaving:
                break  # No later message will come, and `wait` raises the error.

    def wait(self, gather: AllGather, what: str) -> None:
        """Wait until an all-gather has arrived; collective among the workers of a sender.

        Raises:
            LostWorkerError: a worker did not respond before the deadline.
            UserError: some senders have ended their loop, and others have not.
        """
        if gather.has_arrived:
            return
        messages = self.messages(gather)
        self.reduce(gather, what)
        if gather.is_reduced and gather.means is None:
            self.background.wait()
        if gather.means is not None:
            self.gathers.wait(gather.means, what)
        if self._host_comm is not None:
            # The worker that uses the network must time out first, since it knows who is missing.
            self._host_comm.timeout_seconds = 2 * self._comm.timeout_seconds
            self._host_comm.broadcast_(self._slots_with_mean(gather), what)
            self._host_comm.timeout_seconds = self._comm.timeout_seconds
        gather.has_arrived = True
        leaving = messages[:, Flags._fields.index("leaving")].tolist()
        if any(leaving) and not all(leaving):
            self.gathers.abandon()
            gone = sum(leaving[sender] for sender in self._sender_of)
            raise UserError(
                f"{gone} of {self._comm.size} workers ended their loop while others are at {what}: "
                "give every worker the same number of batches"
            )

    def synchronize(self, what: str) -> None:
        """Wait for all all-gathers, and check that no sender has made more steps; collective."""
        self.background.wait()
        self.send(self.next_gather(), Flags(leaving=True), what)
        self.wait_for_all(what)
        self.in_flight.pop()

    def drop(self, what: str) -> None:
        """Drop the messages in flight, whose content returns to the residuals; collective."""
        self.wait_for_all(what)
        if self.slices is not None:
            for gather in self.in_flight:
                self.slices.undo(self._slots_with_mean(gather), self.shares)
        self.in_flight.clear()

    def deliver(self, what: str) -> None:
        """Wait for the transfers that were started, and start no other one."""
        self.background.wait()
        for gather in self.in_flight:
            for part in filter(None, [*gather.parts, gather.means]):
                self.gathers.wait(part, what)

    def wait_for_all(self, what: str) -> None:
        """Wait until all all-gathers have arrived; see `wait`."""
        self.background.wait()
        for gather in self.in_flight:
            self.wait(gather, what)
