"""An ordinary torchrun-style DDP script that `arignote doctor --train` runs as a test.

Its arguments are the devices of the workers. Rank 0 also trains a reference model on the CPU with
the full global batch, and prints the difference between the weights as a line of JSON.
"""

from __future__ import annotations

import json
import os
import sys
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from arignote.tools.doctor.model import network

_STEPS = 4
_BATCH = 4


def _weights(module: nn.Module) -> torch.Tensor:
    parameters: list[Any] = [parameter.detach() for parameter in module.parameters()]
    wholes = (one.full_tensor() if hasattr(one, "full_tensor") else one for one in parameters)
    return torch.cat([whole.flatten() for whole in wholes])


def _train(module: nn.Module, device: torch.device, parts: int, part: int | None) -> None:
    """Train on the slice `part` of each global batch, or on the whole batch if `part` is None."""
    optimizer = torch.optim.SGD(module.parameters(), lr=0.02, momentum=0.9)
    generator = torch.Generator().manual_seed(0)
    own = slice(None) if part is None else slice(part * _BATCH, (part + 1) * _BATCH)
    for _ in range(_STEPS):
        images = torch.randn(_BATCH * parts, 3, 16, 16, generator=generator)[own].to(device)
        labels = torch.randint(10, (_BATCH * parts,), generator=generator)[own].to(device)
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(module(images), labels)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        if part is not None:
            # Real scripts log the mean loss, so test a collective on the script's own group too.
            dist.all_reduce(loss.detach())


def differences_of(wrap: Any, device: torch.device, parts: int, part: int) -> list[torch.Tensor]:
    """Train the model `wrap(module)`, and compare it with single-process training.

    Return the relative error of each worker's weights. All ranks must call this.
    """
    torch.manual_seed(0)
    wrapped = wrap(network().to(device))
    _train(wrapped, device, parts, part)
    torch.manual_seed(0)
    alone = network()
    initial = _weights(alone).to(device)
    if dist.get_rank() == 0:
        _train(alone, torch.device("cpu"), parts, None)
    expected = _weights(alone).to(device)
    dist.broadcast(expected, 0)
    own = (_weights(wrapped) - expected).norm() / (expected - initial).norm()
    differences = [torch.zeros(1, device=device) for _ in range(dist.get_world_size())]
    dist.all_gather(differences, own[None])
    return differences


def report(differences: list[torch.Tensor], **facts: str) -> None:
    """Print the largest weight difference as JSON on rank 0, and destroy the process group."""
    line = json.dumps({"difference": float(torch.cat(differences).max()), **facts})
    if dist.get_rank() == 0:
        os.write(1, f"\n{line}\n".encode())
    dist.barrier()
    dist.destroy_process_group()


def main(devices: list[str]) -> None:
    """Train with DDP, and compare every worker's weights with single-process training."""
    rank = int(os.environ["RANK"])
    device = torch.device(devices[rank])
    dist.init_process_group("gloo" if "cpu" in devices else "nccl", timeout=timedelta(seconds=60))
    wrap = partial(DistributedDataParallel, device_ids=None if device.type == "cpu" else [device])
    report(differences_of(wrap, device, len(devices), rank))


if __name__ == "__main__":
    main(sys.argv[1:])
