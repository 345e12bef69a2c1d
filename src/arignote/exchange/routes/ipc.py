"""The `ipc` route: an all-reduce within one host that accesses GPU memory through CUDA IPC.

Each worker opens the CUDA IPC handles of the other workers' gradients, so it can read and write all
of them, even if several workers share one GPU. Worker r reads the r-th slice of all vectors, sums
them in the order of ranks, and writes the mean back into all of them:

    reads n and writes n elements per worker over NVLink or PCIe, not over the network

This is `shm` for GPUs, and the results of both are bitwise identical.
"""

from __future__ import annotations

from collections.abc import Sequence

from arignote.base import accelerator
from arignote.base.devices import ACCELERATOR, VISIBLE
from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.comm.base import Communicator
from arignote.exchange.base import Codec, Route, State

_BLOCK = 1 << 22
"""Elements that are summed at a time, which determines the extra memory per worker."""


def mean_into_(
    parts: Sequence[torch.Tensor], targets: Sequence[torch.Tensor], device: torch.device
) -> None:
    """Write (parts[0] + parts[1] + ...) * (1 / len(parts)) into each of `targets`.

    Args:
        parts: each worker's values of one slice, by rank, of shape (elements,), on any device.
        targets: tensors like `parts`; may be some of them.
        device: the device that computes the sum.
    """
    for start in range(0, parts[0].numel(), _BLOCK):
        block = slice(start, start + _BLOCK)
        total = parts[0][block].to(device, copy=True)
        for part in parts[1:]:
            total.add_(part[block].to(device))
        total.mul_(1 / len(parts))
        for target in targets:
            target[block].copy_(total)


class IPC(Route):
    """An in-place all-reduce for GPU workers on one host, using CUDA IPC."""

    name = "ipc"
    why_not = "workers on the same host share memory and gain nothing from compression"
    shards = True
    devices = (ACCELERATOR,)
    device_reason = "the workers can access each other's GPU memory"
    needs_sync = False
    between_hosts = "nccl:fp32 or asa:fp32"

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        self._check()
        self._blocks: list[list[torch.Tensor]] = []
        """For each allocated vector, the vectors of all workers, by rank."""
        self._staging: dict[tuple[int, torch.dtype], list[torch.Tensor]] = {}

    def connect(self, device: torch.device) -> None:
        """Check that the workers can open each other's memory."""
        self.require_gpus("" if device.type in self.devices else f"its tensors are on {device}")
        self.allocate(1, torch.float32, device)

    def allocate(self, elements: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Allocate a zeroed vector, and share it with the other workers if it is on a GPU."""
        vector = super().allocate(elements, dtype, device)
        if self.comm.size > 1 and elements and device.type in self.devices:
            self._blocks.append(share(self.comm, vector))
        return vector

    def mean_(self, vector: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        """All-reduce in place: each worker averages one slice and writes it to every vector."""
        vectors = self._find(vector)
        staged = vectors or self._stage(vector)
        self._sync(vector.device, what)
        parts = self._parts(staged)
        mean_into_(parts, parts, vector.device)
        self._sync(vector.device, what)
        if vectors is None:
            vector.copy_(staged[self.comm.rank])
        return 0

    def reduce_scatter_(self, vector: torch.Tensor, what: str) -> int:
        """Average this worker's slice across all workers, and store it only in the local vector."""
        vectors = self._find(vector)
        assert vectors is not None
        self._sync(vector.device, what)
        parts = self._parts(vectors)
        mean_into_(parts, [parts[self.comm.rank]], vector.device)
        self._settle(vector.device)
        return 0

    def all_gather_(self, vector: torch.Tensor, what: str) -> int:
        """Copy this worker's slice into every other worker's vector."""
        vectors = self._find(vector)
        assert vectors is not None
        own = vector[self.own_slice(vector.numel())]
        for rank, part in enumerate(self._parts(vectors)):
            if rank != self.comm.rank:
                part.copy_(own)
        self._sync(vector.device, what)
        return 0

    def _find(self, vector: torch.Tensor) -> list[torch.Tensor] | None:
        """Return every worker's copy of `vector`, or None if it did not come from `allocate`."""
        for block in self._blocks:
            own = block[self.comm.rank]
            start = (vector.data_ptr() - own.data_ptr()) // own.element_size()
            if vector.dtype == own.dtype and 0 <= start < own.numel():
                return [theirs[start : start + vector.numel()] for theirs in block]
        return None

    def _stage(self, vector: torch.Tensor) -> list[torch.Tensor]:
        """Copy a vector into memory that all workers can access."""
        key = (vector.numel(), vector.dtype)
        if key not in self._staging:
            self._staging[key] = share(self.comm, torch.empty_like(vector))
        self._staging[key][self.comm.rank].copy_(vector)
        return self._staging[key]

    def _parts(self, vectors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        part = self.own_slice(vectors[0].numel())
        return [vector[part] for vector in vectors]

    def _sync(self, device: torch.device, what: str) -> None:
        """Wait until all workers' GPUs have finished the work queued on their current streams."""
        self._settle(device)
        self.comm.synchronize(what)

    def _check(self) -> None:
        self.require_gpus(accelerator.why_none())

    def _settle(self, device: torch.device) -> None:
        accelerator.wait_for_stream(device)

    def for_thread(self, comm: Communicator) -> Route:
        other = type(self)(comm)
        other._blocks = self._blocks
        return other

    def close(self) -> None:
        """Wait for all workers, then release the handles to their GPU memory."""
        self.comm.synchronize("the end of ipc")
        self._blocks, self._staging = [], {}


def share(comm: Communicator, vector: torch.Tensor) -> list[torch.Tensor]:
    """Share `vector` through CUDA IPC, and return every rank's vector. All ranks must call this.

    Raises:
        UserError: a worker cannot access the GPU of another.
    """
    what = "sharing the memory of GPUs"
    # One handle per worker that opens it, because torch counts references.
    others = [str(rank) for rank in range(comm.size) if rank != comm.rank]
    loans = comm.allgather_object({rank: accelerator.lend(vector) for rank in others}, what)
    vectors, problem = [vector] * comm.size, ""
    for rank in map(int, others):
        try:
            vectors[rank] = accelerator.borrow(loans[rank][str(comm.rank)], vector)
        except (LookupError, RuntimeError) as error:
            problem = f"worker {comm.rank} cannot access the GPU memory of worker {rank} ({error})"
            break
    for gpu_problem in comm.allgather_object(problem, what):
        if gpu_problem:
            raise UserError(
                f"{gpu_problem}. Make all of the host's GPUs visible to every worker with "
                f"{VISIBLE}, or use the exchange allreduce:fp32."
            )
    return vectors
