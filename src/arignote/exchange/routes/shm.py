"""The `shm` route: an in-place all-reduce in shared memory, for workers on one host.

The gradients are in memory shared by all workers of the host, one row per worker. Worker r reads
the r-th slice of every row, block by block, and writes the mean back into all rows. Every byte is
read once and written once, and nothing is copied in or out:

    reads n and writes n elements per worker, as much as a copy of the vector

(We don't use MPI's shared windows, which leak when a worker dies: see `comm.shared_memory`.)
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from arignote.base.jit import jit
from arignote.base.lazy import torch
from arignote.comm.base import Communicator
from arignote.comm.row_mean import mean_of_block
from arignote.comm.shared_memory import CommonVector, SharedRows
from arignote.exchange.base import Codec, Route, State


@jit
def mean_of_rows(rows: Any, start: int, stop: int, scale: Any, to: int) -> None:
    """Sum and scale `rows[:, start:stop]`, and store the result in row `to` (-1: every row)."""
    count = rows.shape[0]
    if count == 2:
        # The most common case, in one pass with all values in registers: 20 % faster.
        first = rows[0, start:stop]
        second = rows[1, start:stop]
        target = first if to < 1 else second
        for i in range(first.size):
            mean = (first[i] + second[i]) * scale
            target[i] = mean
            if to == -1:
                second[i] = mean
        return
    total = np.empty(4096, dtype=rows.dtype)
    for low in range(start, stop, 4096):
        high = min(low + 4096, stop)
        t = total[: high - low]
        mean_of_block(rows, low, scale, t)
        for q in range(count):
            if to in (-1, q):
                row = rows[q, low:high]
                for i in range(t.size):
                    row[i] = t[i]


class SharedMemory(Route):
    """An in-place all-reduce through shared memory, for workers on one host."""

    name = "shm"
    why_not = "workers on the same host share memory and gain nothing from compression"
    splittable = True
    shards = True
    shares_memory = True
    between_hosts = "hier:fp32 (which uses shm within each host) or asa:fp32"

    def __init__(self, comm: Communicator, blocks: list[SharedRows] | None = None) -> None:
        super().__init__(comm)
        self._blocks: list[SharedRows] = [] if blocks is None else blocks
        self._staging: dict[tuple[int, torch.dtype], SharedRows] = {}

    def allocate(self, elements: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Allocate a zeroed vector, in shared memory if it is on the CPU and there are peers."""
        if device.type != "cpu" or self.comm.size == 1:
            return torch.zeros(elements, dtype=dtype, device=device)
        self._blocks.append(SharedRows(self.comm, elements, dtype))
        if dtype in (torch.float32, torch.float64):
            # Compile now, not in the first step.
            rows = self._blocks[-1].rows
            mean_of_rows(rows, 0, 0, rows.dtype.type(1), -1)
        return self._blocks[-1].own_row

    def find(self, vector: torch.Tensor) -> tuple[SharedRows, int] | None:
        """Return the shared-memory block that contains `vector` and the offset in it, or None."""
        for block in self._blocks:
            offset = block.offset(vector)
            if offset is not None:
                return block, offset
        return None

    def make_common(self, vector: torch.Tensor) -> CommonVector:
        """Replace the per-worker copies of `vector` with a single copy in shared memory."""
        found = self.find(vector)
        assert found is not None
        self._blocks.remove(found[0])
        return CommonVector(self.comm, vector)

    @contextmanager
    def place(self, vector: torch.Tensor, what: str) -> Iterator[tuple[SharedRows, int]]:
        """Yield the shared-memory block and offset of `vector`, staging it there if necessary.

        Staging copies the vector in and out, and all ranks must take part.
        """
        found = self.find(vector)
        if found:
            yield found
            return
        key = (vector.numel(), vector.dtype)
        if key not in self._staging:
            self._staging[key] = SharedRows(self.comm, *key)
        block = self._staging[key]
        block.own_row.copy_(vector)
        self.comm.synchronize(what)
        yield block, 0
        vector.copy_(block.own_row)

    def spread(self, part: torch.Tensor) -> None:
        """Copy a part of this worker's row into all other rows, if it is in shared memory."""
        for block in (*self._blocks, *self._staging.values()):
            if (start := block.offset(part)) is not None:
                rows = block.rows[:, start : start + part.numel()]
                for rank in set(range(self.comm.size)) - {self.comm.rank}:
                    rows[rank] = rows[self.comm.rank]

    def rows(self, vector: torch.Tensor) -> Any:
        found = self.find(vector)
        assert found is not None
        return found[0].rows

    def mean_(self, vector: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        """All-reduce in place: each worker averages one slice and writes it to every vector."""
        if found := self.find(vector):
            self._reduce(*found, vector.numel(), to=-1)
            self.comm.barrier(what)
            return 0
        # `place` handles both cases, but a context manager is slow relative to a small all-reduce.
        with self.place(vector, what) as staged:
            self._reduce(*staged, vector.numel(), to=-1)
            self.comm.barrier(what)
        return 0

    def reduce_scatter_(self, vector: torch.Tensor, what: str) -> int:
        """Average this worker's slice across all workers, and store it only in the local vector."""
        found = self.find(vector)
        assert found is not None
        self._reduce(*found, vector.numel(), to=self.comm.rank)
        return 0

    def all_gather_(self, vector: torch.Tensor, what: str) -> int:
        """Copy this worker's slice to the other workers, unless they all share a single copy.

        The synchronization at the end also guarantees that `reduce_scatter_` has finished reading
        the other workers' gradients.
        """
        self.spread(vector[self.own_slice(vector.numel())])
        self.comm.barrier(what)
        return 0

    def _reduce(self, block: SharedRows, offset: int, elements: int, *, to: int) -> None:
        part = self.own_slice(elements)
        rows = block.rows
        scale = rows.dtype.type(1 / self.comm.size)
        mean_of_rows(rows, offset + part.start, offset + part.stop, scale, to)

    def for_thread(self, comm: Communicator) -> SharedMemory:
        """Return a copy for another thread, with the same vectors but separate staging buffers."""
        return SharedMemory(comm, self._blocks)
