"""A DDP script with a `device_id`, on two simulated hosts whose versions of NCCL differ."""

import os
import threading

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from arignote.comm import waiting
from arignote.drop_in.groups import process_group
from common import report, simulation

RANK = int(os.environ["RANK"])
DEVICE = torch.device("cuda", RANK)
simulation.machine.nccl_version = 2, 27 + RANK, 0
noticed = threading.Event()


def say(line, original=waiting.say):
    original(line)
    if "is waiting for NCCL" in line:
        noticed.set()


def original(backend, device_id, init_method=None, store=None, rank=-1, world_size=-1, timeout=0):
    """The simulation cannot connect within `init_process_group`, so this stands for torch's."""
    assert noticed.wait(60)
    dist.init_process_group.__wrapped__(backend, store=store, rank=rank, world_size=world_size)


waiting.say, waiting.NOTICE_SECONDS = say, 2.0
process_group.init_process_group(original, "nccl", DEVICE)
model = DistributedDataParallel(torch.nn.Linear(2, 1).to(DEVICE))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model(torch.ones(2, device=DEVICE)).sum().backward()
optimizer.step()
# The script's own group is the only one, because `auto` has passed over the route nccl.
report(RANK, {"NCCL's communicators": simulation.machine.nccl_groups})
