"""DDP scripts that never use their groups, on simulated GPUs. The arguments name the cases."""

import io
import json
import os
import sys
from contextlib import redirect_stderr
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from common import machine_with, simulation

RANK = int(os.environ["RANK"])
# Nothing here calls set_device, and nothing should touch GPU 0.
OWN = f"cuda:{RANK + 1}"
simulation.machine.nccl_version = 2, int(os.environ.get("NCCL_MINOR", "0")), 0


def train(device=OWN, group=None):
    """Make a step, and return the number of collectives that the group has carried."""
    model = DistributedDataParallel(torch.nn.Linear(2, 1).to(device), process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    model(torch.ones(2, device=device)).sum().backward()
    optimizer.step()
    return model.process_group._get_sequence_number_for_group()


def train_with(context):
    with context:
        return train()


def train_old_wrapper():
    group = dist.new_group()
    old = DistributedDataParallel(torch.nn.Linear(2, 1).to(OWN), process_group=group)
    dist.destroy_process_group(group)
    DistributedDataParallel(old.module)
    old(torch.ones(2, device=OWN)).sum().backward()
    return group._get_sequence_number_for_group()


CASES = {
    "destroyed": train_old_wrapper,
    "plain": train,
    "two modules": lambda: train() and train(),
    "own group": lambda: train(group=dist.new_group()),
    "gloo": lambda: train("cpu", dist.new_group(backend="gloo")),
    "gloo on one GPU": lambda: train("cuda:1", dist.new_group(backend="gloo")),
    "CPU": lambda: train("cpu"),
    "CPU, then GPU": lambda: train("cpu") + train(),
    "one on the CPU": lambda: train("cpu" if RANK else OWN),
    "shared GPU": lambda: train("cuda:1") + train("cuda:1"),
    "versions": lambda: train_with(machine_with(nccl_version=(2, 27 + RANK, 3))),
    "no interface": lambda: train_with(mock.patch.dict(os.environ, NCCL_SOCKET_IFNAME="none0")),
    "eth0": lambda: train_with(mock.patch.dict(os.environ, NCCL_SOCKET_IFNAME="eth0")),
    "error": lambda: train_with(machine_with(nccl_error="NCCL error\nFailed to CUDA calloc")),
}

results = {}
for name in sys.argv[1:]:
    dist.init_process_group("nccl")
    with redirect_stderr(io.StringIO()) as said:
        collectives = CASES[name]()
    warnings = [line for line in said.getvalue().splitlines() if "may fail or hang" in line]
    results[name] = [collectives, warnings]
    dist.destroy_process_group()
assert 0 not in simulation.machine.contexts
print("RESULT", json.dumps(results))
