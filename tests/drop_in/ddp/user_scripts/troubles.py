"""A DDP loop with something that a rule cannot serve, or a mishap: `troubles.py NAME`."""

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

trouble = sys.argv[1]


def wrap(model):
    if trouble == "fsdp1":
        from torch.distributed.fsdp import FullyShardedDataParallel

        return FullyShardedDataParallel(model, device_id=torch.device("cpu"))
    if trouble == "no-ddp":
        return model
    group = dist.new_subgroups(1)[0] if trouble == "subgroup" else None
    model = DistributedDataParallel(model, process_group=group)
    if trouble == "hook":
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

        model.register_comm_hook(None, fp16_compress_hook)
    return model


def train(_=None):
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    model = wrap(nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with model.join() if trouble == "join" else contextlib.nullcontext():
        for number in range(40):
            optimizer.zero_grad()
            model(torch.randn(3, 4)).square().mean().backward()
            optimizer.step()
            Path("stepped").touch()
            if trouble == "drift" and rank == 1:
                model.module.weight.data += 0.01 * torch.randn(4)
            if trouble == "death" and (rank, number) == (1, 5) and not Path("died").exists():
                Path("died").touch()
                os.kill(os.getpid(), signal.SIGKILL)
    Path(f"ended-{rank}").touch()
    dist.destroy_process_group()


def train_or_linger(index):
    """The second child is still busy when the first is refused, and notes an interrupt."""
    busy = Path("busy")
    if index == 0:
        while not busy.exists():
            time.sleep(0.01)
        train()
    # The MPI launcher's SIGTERM would often hide the interrupt.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        busy.touch()
        time.sleep(3600)
    finally:
        Path("interrupted").touch()


if __name__ == "__main__":
    if trouble == "spawn":
        torch.multiprocessing.spawn(train, nprocs=2)
    elif trouble.endswith("-late"):
        # One worker's children are enough, and the MPI launcher ends the other worker.
        time.sleep(3600 * int(os.environ["RANK"]))
        method = trouble.removesuffix("-late")
        torch.multiprocessing.start_processes(train_or_linger, nprocs=2, start_method=method)
    else:
        train()
