"""Send and receive `trickle`'s messages with asynchronous all-gathers.

A *sender* is a single worker, or all workers on a host if `bsp` keeps them identical. In that case,
only the first worker uses the network, and broadcasts what it receives. `messages.py` defines the
message layout.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

import numpy as np

from arignote.base import accelerator
from arignote.base.errors import UserError
from arignote.base.file_traffic import FileTraffic
from arignote.base.lazy import torch
from arignote.comm.base import Communicator
from arignote.comm.gathers import Gathers, Plan
from arignote.rules.trickle.background import Background
from arignote.rules.trickle.follower import Timing
from arignote.rules.trickle.messages import (
    HEADER_BYTES,
    TIMING_BYTES,
    AllGather,
    Flags,
    Tail,
    Transfers,
)
from arignote.rules.trickle.shared_link import SharedLink
from arignote.rules.trickle.slices import MEANS_TAG, Slices

_POLLS_IN_A_STEP = 20
"""The number of polls per step, which is enough to time a transfer accurately."""


class Transport:
    """Sends each step's message to all other senders. All ranks must construct it together.

    Args:
        host_comm: the workers that form one sender together with this worker, if any.
    """

    def __init__(self, comm: Communicator, host_comm: Communicator | None, link_mbit: int) -> None:
        self._comm = comm
        self.host_comm: Communicator | None = None
        """The workers that form one sender together with this worker, if there are several."""
        first = comm.rank
        if host_comm is not None and host_comm.size > 1:
            self.host_comm = host_comm
            first = comm.neighbors[0]
        self.firsts: list[int] = comm.allgather_object(first, "the start of trickle")
        """For each worker, the rank of the worker that sends its messages."""
        senders = sorted(set(self.firsts))
        self._sender_of = [senders.index(one) for one in self.firsts]
        self.batch_sizes: list[float] = []
        """The batch size of each worker, or empty if all workers have equal weight."""
        self._shares: tuple[list[float], list[float]] | None = None
        """The batch sizes for which the shares were last computed, and those shares."""
        self.sender = senders.index(first)
        self.senders = len(senders)
        self.uses_network = first == comm.rank
        self.gathers = Gathers(comm.split(int(self.uses_network)), link_mbit)
        self.in_flight: deque[AllGather] = deque()
        """The all-gathers not yet applied to the common weights, oldest first. Some may be
        complete."""
        self.buffer = torch.zeros(0, 0, dtype=torch.uint8, device="cpu")
        """A ring buffer with one message in each row."""
        self._ring: list[AllGather] = []
        self.device = self.buffer.device
        """The device on which the messages are encoded."""
        self.background = Background()
        """Starts all transfers. Each step first waits for the previous step's jobs."""
        self.is_sliced = False
        self.slices: Slices | None = None
        """The slice layout for the current codec, if slicing is on and this worker sends."""
        self.shared_link: SharedLink | None = None
        self.is_timed = False
        self.file_traffic = FileTraffic()
        self._transfer_seconds = 0.0
        """The transfer time of the last message, or 0 if it is unknown or already reported."""

    @property
    def shares(self) -> list[float]:
        """Each sender's weight in the average, which is its fraction of the global batch."""
        if self._shares is None or self._shares[0] != self.batch_sizes:
            sizes = np.bincount(self._sender_of, self.batch_sizes or None)
            self._shares = list(self.batch_sizes), (sizes / sizes.sum()).tolist()
        return self._shares[1]

    def use_gpu(self, device: torch.device) -> None:
        """Use pinned buffers for this GPU, and a background thread if the backend allows it."""
        self.device = device
        if self.gathers.comm.thread_multiple:
            self.background.start(device)

    def reserve(self, steps: int, encoded_bytes: int, tail: Tail, *, is_timed: bool) -> None:
        """Allocate a ring buffer for `steps` steps. Pending all-gathers must have finished.

        Args:
            encoded_bytes: the size of a message with its header, but without its tail.
            is_timed: whether the transfers are timed, and the timings are sent.
        """
        self.in_flight.clear()
        # On a single host, there is no network to adapt to.
        self.is_timed = is_timed and self._comm.host_count > 1
        self._transfer_seconds = 0.0
        row_bytes = TIMING_BYTES + encoded_bytes + tail.size
        rows = self.senders + self.is_sliced
        memory = accelerator.host_memory(steps * rows * row_bytes, torch.uint8, self.device)
        self.buffer = memory.zero_().view(-1, row_bytes)
        self._ring = [
            AllGather(self.buffer[first : first + rows], first, self.senders, tail)
            for first in range(0, steps * rows, rows)
        ]

    def next_gather(self) -> AllGather:
        """Reset and return the next free entry of the ring buffer."""
        place = self._ring.index(self.in_flight[-1]) + 1 if self.in_flight else 0
        gather = self._ring[place % len(self._ring)]
        gather.reset()
        return gather

    def terms(self, gather: AllGather) -> dict[int, float]:
        """Return the buffer rows whose weighted sum is the mean update, mapped to their weights."""
        if self.is_sliced:
            return {gather.first_row + self.senders: 1.0}
        return dict(enumerate(self.shares, gather.first_row))

    def timing(self, gather: AllGather) -> Timing | None:
        """Return the senders' longest step and transfer times, or None if any are missing."""
        steps, transfers = gather.timings.T.tolist()
        if not (min(steps + transfers) > 0 and math.isfinite(sum(steps + transfers))):
            return None
        return Timing(max(steps), max(transfers))

    def send(
        self, gather: AllGather, flags: Flags, what: str, timer: Callable[[], float] | None = None
    ) -> int:
        """Start the all-gather of an encoded message, and return the bytes this worker sends.

        Args:
            timer: returns the step's computation time once the GPU has finished the step.
        """
        if self.host_comm is None:
            gather.flags[self.sender] = flags
        else:
            gather.flags[self.sender] = self.host_comm.allreduce_scalars(flags, what) > 0
        self.in_flight.append(gather)
        if not self.uses_network:
            return 0
        # The timeout may have changed since the communicator was split.
        self.gathers.comm.timeout_seconds = self._comm.timeout_seconds
        self.gathers.comm.timeout_name = self._comm.timeout_name
        transfers = gather.transfers = gather.transfers or self._plan(gather)
        if flags.leaving:
            self.background.run(self._start, gather, [transfers.headers], None)
            return transfers.header_bytes
        self.background.run(self._start, gather, [transfers.headers, transfers.bodies], timer)
        return transfers.header_bytes + transfers.body_bytes

    def _start(
        self, gather: AllGather, plans: list[Plan], timer: Callable[[], float] | None
    ) -> None:
        if self.is_timed and timer is not None:
            step_seconds = timer()
            timing = Timing(step_seconds, self._transfer_seconds)
            if self.shared_link is not None:
                timing = self.shared_link.pooled(timing)
            if self.file_traffic.has_disturbed():
                # A transfer time of 0 makes all workers ignore this step's timing.
                timing = Timing(step_seconds, 0.0)
            gather.timings[self.sender] = timing
            self._transfer_seconds = 0.0
            self.gathers.poll_every(step_seconds / _POLLS_IN_A_STEP)
        for plan in plans:
            gather.parts.append(self.gathers.start(plan, is_timed=self.is_timed))

    def _plan(self, gather: AllGather) -> Transfers:
        gathers = self.gathers
        slices = self.slices
        own = self.sender
        rows = gather.rows
        first_byte = 0 if self.is_timed else TIMING_BYTES
        headers = rows[:, first_byte : TIMING_BYTES + HEADER_BYTES]
        header_bytes = (self.senders - 1) * headers.shape[1]
        if slices is None:
            bodies = rows[:, TIMING_BYTES + HEADER_BYTES :]
            body_bytes = (self.senders - 1) * bodies.shape[1]
            return Transfers(
                gathers.plan(headers), gathers.plan(bodies), None, header_bytes, body_bytes
            )
        # Each slice goes to its owner, which sends its mean to all.
        senders = range(self.senders)
        outgoing = [[*slices.of(rows[own], other), gather.tails[own]] for other in senders]
        incoming = [[*slices.of(rows[other], own), gather.tails[other]] for other in senders]
        means = [slices.of(gather.with_mean[-1], owner) for owner in senders]
        return Transfers(
            gathers.plan(headers),
            gathers.plan_all_to_all(outgoing, incoming),
            gathers.plan_all_to_all([means[own]] * self.senders, means, MEANS_TAG),
            header_bytes,
            sum(len(part) for q in senders if q != own for part in outgoing[q] + means[own]),
        )

    def _reduce(self, gather: AllGather, what: str) -> None:
        """Wait for the peers' messages and, with `slices=on`, average and send our slice."""
        if gather.has_arrived or gather.is_reduced or not self.uses_network:
            return
        headers, *bodies = gather.parts
        self.gathers.wait(headers, what)
        if any(gather.leaving.tolist()):
            return  # A sender that leaves sends only its header.
        self.gathers.wait(bodies[0], what)
        self._transfer_seconds = self.gathers.seconds_between(*gather.parts)
        if self.slices is None:
            return
        self._transfer_seconds *= 2  # The second hop has as many bytes.
        gather.is_reduced = True
        self.background.run(self._send_mean, gather, self.slices, self.shares)

    def _send_mean(self, gather: AllGather, slices: Slices, shares: list[float]) -> None:
        assert gather.transfers is not None and gather.transfers.means is not None
        slices.reduce(gather.with_mean, shares)
        gather.means = self.gathers.start(gather.transfers.means)

    def wait_for_due(self, delay: int, what: str) -> AllGather | None:
        """Wait for the all-gather that has been in flight for `delay` steps, if there is one."""
        in_flight = self.in_flight
        # With slices, the second hop of a message begins after half of its delay.
        age = (delay + 1) // 2
        if self.is_sliced and len(in_flight) >= age:
            for gather in list(in_flight)[: len(in_flight) - age + 1]:
                self._reduce(gather, what)
                if any(gather.leaving.tolist()):
                    break  # No later message will come, and `wait` raises the error.
        if len(in_flight) < delay:
            return None
        self.wait(in_flight[0], what)
        return in_flight[0]

    def wait(self, gather: AllGather, what: str) -> None:
        """Wait for an all-gather. If a host sends as one, all of its workers must call this.

        Raises:
            LostWorkerError: a worker did not respond before the deadline.
            UserError: some senders have ended their loop, and others have not.
        """
        if gather.has_arrived:
            return
        self._reduce(gather, what)
        if gather.is_reduced and gather.means is None:
            self.background.wait()
        if gather.means is not None:
            self.gathers.wait(gather.means, what)
        if self.host_comm is not None:
            # The worker that uses the network must time out first, since it knows who is missing.
            self.host_comm.timeout_seconds = 2 * self._comm.timeout_seconds
            self.host_comm.broadcast_(gather.with_mean, what)
            self.host_comm.timeout_seconds = self._comm.timeout_seconds
        gather.has_arrived = True
        leaving = gather.leaving.tolist()
        if any(leaving) and not all(leaving):
            self.gathers.abandon()
            gone = sum(leaving[sender] for sender in self._sender_of)
            raise UserError(
                f"{gone} of {self._comm.size} workers left the training loop while the others are "
                f"still at {what}. Make sure that every worker gets the same number of batches."
            )

    def synchronize(self, what: str) -> None:
        """Finish all transfers and check that step counts match. All ranks must call this."""
        self.background.wait()
        self.send(self.next_gather(), Flags(leaving=True), what)
        self.wait_for_all(what)
        self.in_flight.pop()

    def drop(self, what: str) -> None:
        """Discard in-flight messages; their updates count as unsent. All ranks must call this."""
        self.wait_for_all(what)
        if self.slices is not None:
            for gather in self.in_flight:
                self.slices.undo(gather.with_mean, self.shares)
        self.in_flight.clear()

    def deliver(self, what: str) -> None:
        """Wait for the transfers that have already started, without starting new ones."""
        self.background.wait()
        for gather in self.in_flight:
            for part in filter(None, [*gather.parts, gather.means]):
                self.gathers.wait(part, what)

    def wait_for_all(self, what: str) -> None:
        """Wait for all in-flight all-gathers to finish."""
        self.background.wait()
        for gather in self.in_flight:
            self.wait(gather, what)
