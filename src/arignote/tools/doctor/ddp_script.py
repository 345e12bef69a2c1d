"""A DDP script as people write it for torchrun, which `arignote doctor --train` gives a rule.

Its arguments are the device of each worker. Worker 0 also trains alone, on the CPU, with the
batches of all, and prints a line of JSON with the difference.
"""

from __future__ import annotations

import json
import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from arignote.tools.doctor.model import network

_STEPS, _BATCH = 4, 4


def _weights(module: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().flatten() for parameter in module.parameters()])


def _train(module: nn.Module, device: torch.device, part: slice) -> None:
    """Train on a part of each global batch."""
    optimizer = torch.optim.SGD(module.parameters(), lr=0.02, momentum=0.9)
    generator, samples = torch.Generator().manual_seed(0), _BATCH * dist.get_world_size()
    for _ in range(_STEPS):
        images = torch.randn(samples, 3, 16, 16, generator=generator)[part].to(device)
        labels = torch.randint(10, (samples,), generator=generator)[part].to(device)
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(module(images), labels)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        if isinstance(module, DistributedDataParallel):
            # Scripts log the mean loss, for which their process group needs NCCL too.
            dist.all_reduce(loss.detach())


def main(devices: list[str]) -> None:
    """Train with DDP, and compare the result of every worker with one process."""
    rank = int(os.environ["RANK"])
    device = torch.device(devices[rank])
    dist.init_process_group("gloo" if "cpu" in devices else "nccl", timeout=timedelta(seconds=60))
    torch.manual_seed(0)
    module = network().to(device)
    wrapped = DistributedDataParallel(module, device_ids=None if device.type == "cpu" else [device])
    _train(wrapped, device, slice(rank * _BATCH, (rank + 1) * _BATCH))
    torch.manual_seed(0)
    alone = network()
    initial = _weights(alone).to(device)
    if rank == 0:
        _train(alone, torch.device("cpu"), slice(None))
    expected = _weights(alone).to(device)
    dist.broadcast(expected, 0)
    own = (_weights(module) - expected).norm() / (expected - initial).norm()
    differences = [torch.zeros(1, device=device) for _ in devices]
    dist.all_gather(differences, own[None])
    line = json.dumps({"difference": float(torch.cat(differences).max())})
    if rank == 0:
        os.write(1, f"\n{line}\n".encode())
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1:])
