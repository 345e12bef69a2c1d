"""The `hier` route: a hierarchical all-reduce that uses shared memory within each host.

There are p workers on h hosts, with at least l workers on each host. The vector is split into l
slices, or columns. On each host, worker c sums column c over the host's workers, in rank order.
Worker c of every host then averages these sums across hosts, with a ring for long uncompressed
vectors and with `asa` otherwise. Finally, it copies the mean into all vectors on its host:

    x[c]  <-  (1/h) sum over hosts of (h/p) * (sum over the workers of a host of their x[c])

    sends 2 (h-1)/h * n/l encoded values per worker to other hosts; asa sends l times as many

So a host sends as much as a single worker would, no matter how many workers it has, and l workers
keep the network busy. Within a host, nothing is sent and the codec is not used. The order of
summation depends on the placement, so the last digit may differ from asa's.

BlueConnect (Cho et al. 2019) is a similar hierarchical reduction. Theano-MPI's `copper` is a
reduction tree for one machine with 2, 4, 8 or 16 GPUs; hier supports any number of hosts and
workers, also different numbers per host.
"""

from __future__ import annotations

import math
from collections import Counter

from arignote.base.lazy import torch
from arignote.comm.base import Communicator
from arignote.exchange.base import ALIGN, Codec, Route, State, cut
from arignote.exchange.routes.ring import RingOrASA
from arignote.exchange.routes.shm import SharedMemory, mean_of_rows


class Hierarchical(Route):
    """A two-level all-reduce: first within each host, then between hosts."""

    name = "hier"
    codecs = ("*",)
    follows_link = True
    shares_memory = True

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        self._hosts = comm.host_count
        self._columns = min(Counter(peer.host for peer in comm.peers).values())
        """Number of workers per host that exchange with other hosts (l above)."""
        self._column = comm.local_rank
        self._sums = self._column < self._columns
        self._inside = comm.split(comm.neighbors[0])
        self._between = comm.split(min(self._column, self._columns))
        self._memory = SharedMemory(self._inside)
        self._across = RingOrASA(self._between)

    def allocate(self, elements: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return self._memory.allocate(elements, dtype, device)

    @property
    def splittable(self) -> bool:  # type: ignore[override]
        """Whether averaging a vector in parts gives bitwise the same result as averaging it whole.

        This is false for a ring of three or more hosts, where the summation order depends on the
        parts.
        """
        return self._hosts < 3 or not self.link.mbit

    def spread(self, part: torch.Tensor) -> None:
        self._memory.spread(part)

    def new_state(self, elements: int, codec: Codec) -> State:
        """Return the codec state for the slice that this worker exchanges with other hosts."""
        part = self._part(elements, codec)
        return self._across.new_state(part.stop - part.start, codec)

    def mean_(self, vector: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        if self._hosts == 1:
            return self._memory.mean_(vector, codec, state, what)
        scale = self._hosts / self.comm.size
        if self._inside.size == 1:
            if scale != 1:
                vector.mul_(scale)
            return self._exchange(vector, codec, state, what)
        sent = 0
        with self._memory.place(vector, what) as (block, offset):
            if self._sums:
                part = self._part(vector.numel(), codec)
                start, stop = offset + part.start, offset + part.stop
                rows = block.rows
                mean_of_rows(rows, start, stop, rows.dtype.type(scale), self._inside.rank)
                sent = self._exchange(block.own_row[start:stop], codec, state, what)
                self._memory.spread(block.own_row[start:stop])
            self._inside.synchronize(what)
        return sent

    def _part(self, elements: int, codec: Codec) -> slice:
        """Return the slice that this worker exchanges with other hosts, which may be empty."""
        if not self._sums:
            return slice(0, 0)
        return cut(elements, self._columns, math.lcm(ALIGN, codec.block))[self._column]

    def _exchange(self, column: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        """Average this worker's slice of the vector across hosts, and return the bytes sent."""
        # Give each column a distinct round number, so that their rounding seeds differ.
        rounds = state.rounds * self._columns + self._column
        self._across.link = self.link
        return self._across.mean_(column, codec, State(state.worker, state.owner, rounds), what)

    def for_thread(self, comm: Communicator) -> Route:
        other = Hierarchical(comm)
        other._memory = self._memory.for_thread(other._inside)
        return other

    def close(self) -> None:
        self._between.close()
        self._inside.close()
