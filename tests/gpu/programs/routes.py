"""Every route on this host's GPUs, against the sums that a CPU makes."""

from __future__ import annotations

import hashlib
from typing import Any

import torch

from arignote.base import accelerator
from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.comm.process_groups import open_communicator
from arignote.exchange.exchange import open_exchange
from common import machine_with, report, stand_in

WAYS = ("shm:fp32", "asa:fp32", "hier:fp32", "allreduce:fp32", "ipc:fp32", "nccl:fp32")
LOSSY = ("asa:fp16", "asa:bf16")
SIZES = (1, 4096, 1_100_001)
"""A single element; one chunk; several chunks, the last one short."""


def noise(elements: int, seed: int) -> torch.Tensor:
    return torch.randn(elements, generator=torch.Generator().manual_seed(seed))


def weight_of(rank: int, workers: int) -> float:
    return 2 * (rank + 1) / (workers + 1)


def expected(elements: int, turn: int, workers: int) -> torch.Tensor:
    """The weighted mean in the order of the ranks, each product and sum rounded apart."""
    parts = [noise(elements, 100 * turn + r) * weight_of(r, workers) for r in range(workers)]
    total = parts[0]
    for part in parts[1:]:
        total = total + part
    return total * (1 / workers) if workers > 1 else total


def peak(device: torch.device) -> int:
    """The most bytes that this process has had on it since the last call."""
    found = torch.cuda.max_memory_allocated(device)
    torch.cuda.reset_peak_memory_stats(device)
    return found


def tried(text: str, comm: Communicator, device: torch.device) -> dict[str, Any]:
    """The results of two rounds for each size."""
    found: dict[str, Any] = {"exact": True, "error": 0.0, "same": True, "digests": []}
    exchange = open_exchange(text, comm, device)
    for elements in SIZES:
        vector = exchange.route.allocate(elements, torch.float32, device)
        exchange.prepare([vector], [[vector.shape]])
        peak(device)
        for turn in range(2):
            vector.copy_(noise(elements, 100 * turn + comm.rank))
            comm.synchronize("a check")
            weight = weight_of(comm.rank, comm.size)
            exchange.mean_(vector, weight=weight, what="a check")
            mean, wanted = vector.cpu(), expected(elements, turn, comm.size)
            found["exact"] &= torch.equal(mean, wanted)
            found["error"] = max(found["error"], float((mean - wanted).abs().max()))
            digest = hashlib.sha256(mean.numpy().tobytes()).hexdigest()
            found["digests"].append(digest)
            found["same"] &= len(set(comm.allgather_object(digest, "a check"))) == 1
        found["peak_vectors"] = peak(device) / (4 * elements)
    found["memory"] = exchange.report.get("memory", "")
    comm.synchronize("a check")
    exchange.close()
    every = comm.allgather_object(found, "a check")
    worst = max(every, key=lambda one: one["error"])
    return worst | {"exact": all(one["exact"] for one in every)}


def main() -> None:
    comm = open_communicator(120.0)
    device = torch.device("cuda", comm.local_rank % accelerator.count())
    accelerator.use(device)
    results: dict[str, Any] = {"library": comm.library}
    for text in (*WAYS, *LOSSY):
        try:
            results[text] = tried(text, comm, device)
        except UserError as error:
            results[text] = {"refused": str(error)}
    for text in ("asa:fp32", *LOSSY) if stand_in else ():
        with machine_with(is_cuda_aware=True):
            results[f"{text}, CUDA-aware"] = tried(text, comm, device)
    report(comm.rank, results)
    comm.synchronize("the end")
    comm.close()


if __name__ == "__main__":
    main()
