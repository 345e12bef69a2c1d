"""allreduce: the MPI library's own all-reduce of the whole flat vector.

Theano-MPI's `ar`. An optimal all-reduce sends 2 (p-1)/p * n values per worker (Rabenseifner;
Patarasuk and Yuan 2009). The library chooses the algorithm, so this lower bound is what we report;
it also chooses the order of summation. With two workers, the result is bitwise identical to that of
the other routes; with more, the last digit may differ.
"""

from __future__ import annotations

from arignote.base import accelerator
from arignote.base.devices import ACCELERATOR, CPU
from arignote.base.lazy import torch
from arignote.comm.base import Communicator
from arignote.comm.cuda_aware import cuda_aware
from arignote.exchange.base import Codec, Route, State


class Allreduce(Route):
    """MPI_Allreduce, directly from a GPU's memory if the MPI is CUDA-aware."""

    name = "allreduce"
    codecs = ("fp32", "powersgd")
    why_not = (
        "MPI sums the values without decoding them, and it cannot sum values in this codec's format"
    )
    device_reason = "MPI is not CUDA-aware"

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        # With more workers, MPI's order of summation may depend on the length of the vector.
        self.splittable = comm.size == 2

    def connect(self, device: torch.device) -> None:
        """Check whether MPI can read the memory of the workers' GPUs."""
        what = "the start of allreduce"
        if self.comm.uses_gloo:
            self.device_reason = "Gloo sends data from CPU memory"
        elif accelerator.is_gpu(device) and all(self.comm.allgather_object(cuda_aware(), what)):
            self.devices, self.device_reason = (CPU, ACCELERATOR), "MPI is CUDA-aware"

    def for_thread(self, comm: Communicator) -> Allreduce:
        other = Allreduce(comm)
        other.devices = self.devices
        return other

    def mean_(self, vector: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        workers = self.comm.size
        if vector.is_cpu:
            self.comm.allreduce_(vector, what)
        else:
            accelerator.wait_for_stream(vector.device)
            # Torch only shows mpi4py the memory of the current device.
            with accelerator.using(vector.device):
                self.comm.allreduce_(vector, what)
        vector.mul_(1 / workers)
        return 2 * (workers - 1) * vector.numel() * vector.element_size() // workers
