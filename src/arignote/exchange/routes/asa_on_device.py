"""The GPU version of the `asa` all-reduce (all-to-all, sum, all-gather), using CUDA-aware MPI.

This is the exchange of Theano-MPI (arXiv 1605.08325, section 3.2). MPI moves device memory, and the
GPU converts and sums. The slices and the order of summation are those of `asa` in host memory, so
the results are bitwise identical. MPI knows nothing of streams, so the host waits for the device
before each of the two calls. There are no chunks, because each would cost another wait.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from arignote.base import accelerator
from arignote.base.lazy import torch
from arignote.comm.base import Communicator
from arignote.exchange.base import Codec

_SCATTER, _GATHER = 1, 2


class RoundOnDevice:
    """One all-reduce of a GPU vector with a stateless codec, in which rank r sums `slices[r]`."""

    def __init__(
        self,
        comm: Communicator,
        vector: torch.Tensor,
        slices: Sequence[slice],
        codec: Codec,
        what: str,
    ) -> None:
        self._comm, self._codec, self._what = comm, codec, what
        self._parts = [vector[part] for part in slices]
        self._own = self._parts[comm.rank]
        self._others = comm.others

    def run(self, *, scatter: bool = True, gather: bool = True) -> int:
        """Run the reduce-scatter and all-gather, and return the number of bytes sent."""
        try:
            return (self._reduce_scatter() if scatter else 0) + (self._gather() if gather else 0)
        except BaseException:
            self._comm.abandon(self)
            raise

    def _reduce_scatter(self) -> int:
        own, comm = self._own, self._comm
        leaving = {rank: self._encoded(self._parts[rank]) for rank in self._others}
        arriving = {rank: self._wire(own) for rank in self._others}
        sent = self._transfer(leaving, arriving, _SCATTER)
        values = (
            own if rank == comm.rank else self._decoded(arriving[rank]) for rank in range(comm.size)
        )
        total = next(values).clone()
        for summand in values:
            total.add_(summand)
        torch.mul(total, 1 / comm.size, out=own)
        return sent

    def _gather(self) -> int:
        lossless, parts, mean = self._codec.lossless, self._parts, self._encoded(self._own)
        arriving = {r: parts[r] if lossless else self._wire(parts[r]) for r in self._others}
        sent = self._transfer(dict.fromkeys(self._others, mean), arriving, _GATHER)
        if lossless:
            return sent
        # All workers must continue with the same values, so the owner decodes its mean too.
        for rank, wire in (arriving | {self._comm.rank: mean}).items():
            if len(wire):
                self._codec.decode(wire, parts[rank])
        return sent

    def _wire(self, part: torch.Tensor) -> torch.Tensor:
        if self._codec.lossless:
            return torch.empty_like(part)
        return part.new_empty(self._codec.wire_bytes(len(part)), dtype=torch.uint8)

    def _encoded(self, part: torch.Tensor) -> torch.Tensor:
        if self._codec.lossless:
            return part
        wire = self._wire(part)
        if len(part):
            self._codec.encode(part, wire, part.new_empty(0, len(part)), 0)
        return wire

    def _decoded(self, wire: torch.Tensor) -> torch.Tensor:
        if self._codec.lossless:
            return wire
        values = torch.empty_like(self._own)
        if len(wire):
            self._codec.decode(wire, values)
        return values

    def _transfer(
        self, leaving: Mapping[int, torch.Tensor], arriving: Mapping[int, torch.Tensor], tag: int
    ) -> int:
        comm, self._in_use = self._comm, (leaving, arriving)
        accelerator.wait_for_stream(self._own.device)
        # PyTorch exports a tensor to mpi4py only if it is on the current device.
        with accelerator.using(self._own.device):
            requests = [comm.receive(one, rank, tag) for rank, one in arriving.items() if len(one)]
            requests += [comm.send(one, rank, tag) for rank, one in leaving.items() if len(one)]
        comm.wait(requests, self._what)
        return sum(wire.nbytes for wire in leaving.values())
