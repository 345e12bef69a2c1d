"""The messages of `trickle` that are under way, with the signals that travel in their headers.

A sender is a worker, or all workers of a host that `bsp` keeps equal. Then only the first of them
uses the network, and passes on what it receives.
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
    """What a sender tells the others, or whether any of them does."""

    stop: bool = False
    has_replaced: bool = False
    leaving: bool = False
    """It makes no step now, but validates, saves or ends, and so sends only a header."""


@dataclass
class Flight:
    """The messages of all senders from one step."""

    first_row: int
    gathers: list[Gather] = field(default_factory=list)
    """Those of the headers and of the codes."""
    has_arrived: bool = False


class Post:
    """Sends each step's message to all other senders; building it is collective.

    Args:
        team: this worker and those that send together with it, if there are any.
    """

    def __init__(self, comm: Communicator, team: Communicator | None, link_mbit: int) -> None:
        self._comm, self._team = comm, team if team is not None and team.size > 1 else None
        first = comm.rank if team is None else comm.neighbors[0]
        self.firsts: list[int] = comm.allgather_object(first, "the start of trickle")
        """For each worker, the rank of the one that sends for it."""
        senders = sorted(set(self.firsts))
        self.shares = [self.firsts.count(sender) / comm.size for sender in senders]
        self.sender, self.senders = senders.index(first), len(senders)
        self.uses_network = first == comm.rank
        self.gathers = Gathers(comm.split(int(self.uses_network)), link_mbit)
        self.flights: deque[Flight] = deque()
        self.wire = torch.zeros(0, 0, dtype=torch.uint8, device="cpu")
        """The messages of some steps, one in each row; the steps use their rows in turns."""
        self._rates_at = 0

    def reserve(self, steps: int, encoded_bytes: int, tensors: int) -> None:
        """Forget the flights, which must have arrived, and make room for so many steps."""
        self.flights.clear()
        self._rates_at = encoded_bytes
        self.wire = self.wire.new_zeros(steps * self.senders, encoded_bytes + RATE_BYTES * tensors)

    def next_flight(self) -> Flight:
        """Return a flight with rows that are free."""
        first = self.flights[-1].first_row + self.senders if self.flights else 0
        return Flight(first % len(self.wire))

    def messages(self, flight: Flight) -> torch.Tensor:
        """Return a view of the messages of all senders."""
        return self.wire[flight.first_row : flight.first_row + self.senders]

    def encoded(self, flight: Flight) -> torch.Tensor:
        """Return a view of the messages of all senders, without their rates of weight decay."""
        return self.messages(flight)[:, : self._rates_at]

    def decay_rates(self, flight: Flight) -> torch.Tensor:
        """Return a view of the rates of weight decay, of shape (senders, tensors)."""
        return self.messages(flight)[:, self._rates_at :].view(torch.float32)

    def samples(self, flight: Flight) -> torch.Tensor:
        """Return a view of the elements in the headers of all senders."""
        return self.messages(flight)[:, _FLAG_BYTES:HEADER_BYTES].view(torch.bfloat16)

    def flags(self, flight: Flight) -> Flags:
        """Return what any sender has told in a flight that has arrived."""
        told = self.messages(flight)[:, : len(Flags._fields)]
        return Flags(*told.bool().any(0).tolist())

    def send(self, flight: Flight, flags: Flags, what: str) -> int:
        """Start a flight whose own row is written; return the bytes that this worker sends."""
        rows = self.messages(flight)
        told = flags if self._team is None else self._team.allreduce_scalars(flags, what)
        rows.numpy()[self.sender, : len(flags)] = np.array(told) > 0
        self.flights.append(flight)
        if not self.uses_network:
            return 0
        self.gathers.comm.timeout_seconds = self._comm.timeout_seconds
        self.gathers.comm.timeout_name = self._comm.timeout_name
        parts = rows.tensor_split([HEADER_BYTES], 1)[: 1 if flags.leaving else 2]
        flight.gathers = [self.gathers.start(part) for part in parts]
        return (self.senders - 1) * sum(part.shape[1] for part in parts)

    def wait(self, flight: Flight, what: str) -> None:
        """Wait until a flight has arrived; collective in a team.

        Raises:
            LostWorkerError: a worker did not respond before the deadline.
            UserError: some senders have ended their loop, and others have not.
        """
        if flight.has_arrived:
            return
        rows = self.messages(flight)
        for gather in flight.gathers:
            self.gathers.wait(gather, what)
            if self.flags(flight).leaving:
                break  # A sender that leaves sends no codes.
        if self._team is not None:
            self._team.timeout_seconds = 2 * self._comm.timeout_seconds
            self._team.broadcast_(rows, what)
            self._team.timeout_seconds = self._comm.timeout_seconds
        flight.has_arrived = True
        leaving = rows[:, Flags._fields.index("leaving")].tolist()
        if any(leaving) and not all(leaving):
            self.gathers.abandon()
            gone = round(self._comm.size * float(np.dot(leaving, self.shares)))
            raise UserError(
                f"{gone} of {self._comm.size} workers ended their loop while others are at {what}: "
                "give every worker the same number of batches (replica.shard(loader) does)"
            )

    def meet(self, what: str) -> None:
        """Wait for all flights, and check that no sender has made more steps; collective."""
        self.send(self.next_flight(), Flags(leaving=True), what)
        self.wait_for_all(what)
        self.flights.pop()

    def wait_for_all(self, what: str) -> None:
        """Wait until all flights have arrived; see `wait`."""
        for flight in self.flights:
            self.wait(flight, what)
