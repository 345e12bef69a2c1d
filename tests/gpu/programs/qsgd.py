"""A DDP script for NCCL under qsgd, with a GPU for each worker, beside the same script on CPUs."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import arignote
from common import counts, report, simulation

RANK, STEPS = int(os.environ["RANK"]), int(sys.argv[1])
DEVICE = torch.device("cuda", RANK)
torch.cuda.set_device(DEVICE)
dist.init_process_group("nccl")
SIZE = dist.get_world_size()


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(7, 33), *(nn.Linear(33, 33) for _ in range(4)), nn.Linear(33, 1))


def flat(module):
    return torch.cat([one.detach().cpu().flatten() for one in module.parameters()])


def train(model, batches):
    """Return how often the host has waited for the GPU in each backward pass."""
    optimizer, waits = torch.optim.SGD(model.parameters(), 0.1), []
    for batch in batches:
        optimizer.zero_grad()
        loss = model(batch).square().mean()
        before = counts()["waits"]
        loss.backward()
        waits.append(counts()["waits"] - before)
        optimizer.step()
    return waits


alone = build()
start = flat(alone)
data = torch.randn(STEPS, SIZE, 2, 7)
model = DistributedDataParallel(build().to(DEVICE), bucket_cap_mb=0.002)
waits = train(model, data[:, RANK].to(DEVICE))
train(alone, data)
own = flat(model).to(DEVICE)
dist.all_gather(everyone := [torch.empty_like(own) for _ in range(SIZE)], own)
results = {
    "identical": all(torch.equal(one, own) for one in everyone),
    "distance": float((flat(model) - flat(alone)).norm() / (flat(alone) - start).norm()),
    "passes with waits": [number for number, count in enumerate(waits) if count],
    "communicators": simulation and simulation.machine.nccl_groups,
    "Triton's kernels": counts()["Triton's kernels"],
}
report(RANK, results)
# The imitation of NCCL reads its data from worker 0's store, which must outlive those reads.
arignote.barrier()
dist.destroy_process_group()
