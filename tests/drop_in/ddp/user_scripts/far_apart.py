"""A small DDP script that prints a digest of its weights. Its arguments add habits."""

import hashlib
import os
import signal
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

HABITS = sys.argv[1:]


def say(line):
    os.write(1, f"{line}\n".encode())


def train(**place):
    seconds = 20 if "impatient" in HABITS else 200
    dist.init_process_group("gloo", timeout=timedelta(seconds=seconds), **place)
    rank = dist.get_rank()
    size = dist.get_world_size()
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(301, 67))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    torch.manual_seed(rank)
    for step in range(12):
        optimizer.zero_grad()
        model(torch.randn(5, 301)).square().mean().backward()
        optimizer.step()
        if "dies" in HABITS and (rank, step) == (size - 1, 5) and not Path("died").exists():
            Path("died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    own, _ = dist.new_subgroups(2 if size == 4 else 1)
    dist.barrier(own)
    if "listeners" in HABITS:
        subprocess.run(["ss", "-Hltn"], check=True)
    while "endless" in HABITS or ("grows" in HABITS and size < 3):
        dist.barrier()
        Path(f"training-{size}").touch()
        time.sleep(0.1)
    weights = [None] * size
    dist.all_gather_object(weights, model.module.weight.tolist(), dist.new_group())
    # The launcher over ssh shows equal lines only once.
    say(f"digest {hashlib.sha256(repr(weights).encode()).hexdigest()} of {dist.get_rank()}")
    if "saves-long" in HABITS and rank:
        Path("saving").touch()
        time.sleep(3600)


def spawned(local_rank):
    train(init_method="tcp://h0:29500", rank=2 * int(os.environ["N"]) + local_rank, world_size=4)


if __name__ == "__main__":
    if "spawn" in HABITS:
        torch.multiprocessing.spawn(spawned, nprocs=2)
    else:
        train()
