"""A DDP script for GPUs that never names Arignote, against what it means in one process on a CPU.

Its argument is the period with which the rule averages the weights; 0 stands for DDP itself.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from common import difference, report

STEPS, PERIOD = 4, int(sys.argv[1])
LOCAL_RANK = int(os.environ["LOCAL_RANK"])
DEVICE = torch.device("cuda", LOCAL_RANK)
torch.cuda.set_device(DEVICE)
dist.init_process_group("nccl")
RANK, SIZE = dist.get_rank(), dist.get_world_size()


def build(norm):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8, bias=False), norm(8), nn.Tanh(), nn.Linear(8, 1))


def flat(tensors):
    return torch.cat([tensor.detach().cpu().double().flatten() for tensor in tensors])


def batches(step):
    return torch.randn(SIZE, 4, 6, generator=torch.Generator().manual_seed(step))


def sgd(module):
    return torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9)


def trained(module, **options):
    module = module.to(DEVICE)
    wrapped = DistributedDataParallel(module, device_ids=[LOCAL_RANK], **options)
    optimizer = sgd(wrapped)
    for step in range(STEPS):
        optimizer.zero_grad()
        wrapped(batches(step)[RANK].to(DEVICE)).square().mean().backward()
        optimizer.step()
    return module


def alone(module):
    """One process, on the batches of all workers at once."""
    optimizer = sgd(module)
    for step in range(STEPS):
        optimizer.zero_grad()
        module(batches(step).flatten(0, 1)).square().mean().backward()
        optimizer.step()
    return module


def average(groups):
    for tensors in zip(*groups, strict=True):
        mean = torch.stack(tensors).mean(0)
        for tensor in tensors:
            tensor.copy_(mean)


def side_by_side(norm, broadcasts):
    """One copy for each worker, each on its own batch; returns that of this worker."""
    copies = [build(norm) for _ in range(SIZE)]
    optimizers = [sgd(module) for module in copies]
    for step in range(STEPS):
        for module in copies[1:] if broadcasts else ():
            for own, first in zip(module.buffers(), copies[0].buffers(), strict=True):
                own.copy_(first)
        for module, batch in zip(copies, batches(step), strict=True):
            module.zero_grad()
            module(batch).square().mean().backward()
        if not PERIOD:
            average([p.grad for p in module.parameters()] for module in copies)
        for optimizer in optimizers:
            optimizer.step()
        if PERIOD and (step + 1) % PERIOD == 0:
            average([p.data for p in module.parameters()] for module in copies)
    return copies[RANK]


def compared(module, reference):
    """The largest differences of any worker."""
    pairs = (module.parameters(), reference.parameters()), (module.buffers(), reference.buffers())
    own = torch.tensor([difference(flat(a), flat(b)) for a, b in pairs]).nan_to_num(1.0)
    largest = own.to(DEVICE)
    dist.all_reduce(largest, dist.ReduceOp.MAX)
    return dict(zip(("weights", "buffers"), largest.tolist(), strict=True))


local = nn.BatchNorm1d
results = {"batch norm": compared(trained(build(local)), side_by_side(local, not PERIOD))}
if not PERIOD:
    own = trained(build(local), broadcast_buffers=False)
    results["own buffers"] = compared(own, side_by_side(local, False))
    converted = nn.SyncBatchNorm.convert_sync_batchnorm(build(local))
    results["SyncBatchNorm"] = compared(trained(converted), alone(build(local)))
report(RANK, results)
# The imitation of NCCL reads its data from worker 0's store, which must outlive those reads.
dist.barrier()
dist.destroy_process_group()
