"""An FSDP script that `arignote doctor --train` runs as a test.

Its weights must match single-process training, both with the `bsp` rule and, when all hosts have
the same data, with `trickle`.
"""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from arignote.base import accelerator
from arignote.base.rule_names import RULE_VARIABLE
from arignote.comm.base import Communicator
from arignote.drop_in.tracking.workers import ranks_by_host
from arignote.session.process import process
from arignote.tools.doctor.ddp_script import differences_of, report


def _pretend_hosts(workers: Communicator) -> None:
    """Assign the workers to simulated hosts, unless they already run on several equal hosts.

    The FSDP rules need at least two hosts with the same number of workers.
    """
    counts = [len(ranks) for ranks in ranks_by_host()]
    if len(counts) > 1 and len(set(counts)) == 1:
        return
    each = workers.size // 2 if len(counts) == 1 and workers.size % 2 == 0 else 1
    workers.peers = tuple(replace(p, host=f"{p.host}/{p.rank // each}") for p in workers.peers)


def _device_for(wanted: torch.device, workers: Communicator) -> torch.device:
    """Return `wanted` if each worker has its own GPU, else the CPU. All ranks must call this."""
    has_gpu = accelerator.is_gpu(wanted) and accelerator.available()
    gpus = workers.allgather_object(has_gpu and accelerator.identity(wanted), "the devices")
    if not all(gpus) or len(set(gpus)) < len(gpus):
        return torch.device("cpu")
    accelerator.use(wanted)
    return wanted


def main(devices: list[str]) -> None:
    """Train with `bsp` and `trickle`, and compare the weights with single-process training."""
    dist.init_process_group(timeout=timedelta(seconds=60))
    workers = process().groups.workers
    device = _device_for(torch.device(devices[workers.rank]), workers)
    _pretend_hosts(workers)
    mesh = init_device_mesh(device.type, (workers.size,))

    def shard(module: nn.Module) -> Any:
        for layer in module.children():
            if isinstance(layer, nn.Linear):
                fully_shard(layer, mesh=mesh)
        return fully_shard(module, mesh=mesh)

    each = len(workers.neighbors)
    differences = differences_of(shard, device, workers.size, workers.rank)
    os.environ[RULE_VARIABLE] = "trickle"
    differences += differences_of(shard, device, each, workers.local_rank)
    report(differences, how=f"bsp and trickle as {workers.host_count} x {each} on {device.type}")


if __name__ == "__main__":
    main(sys.argv[1:])
