"""A plain DDP loop with one peculiarity: `variants.py NAME`."""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

variant = sys.argv[1]
dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
module = model = nn.Sequential(nn.Linear(5, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))
if variant == "sync-norm":
    model = nn.SyncBatchNorm.convert_sync_batchnorm(model)
if variant == "compile-before":
    model = torch.compile(model, backend="aot_eager")
model = DistributedDataParallel(model)
if variant == "compile-after":
    model = torch.compile(model, backend="aot_eager")
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)


def closure():
    points = torch.randn(6, 5)
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(points), points.sin().sum(1, keepdim=True))
    loss.backward()
    return loss


for _ in range(7):
    if variant == "closure":
        optimizer.step(closure)
    else:
        closure()
        optimizer.step()

if dist.get_rank() == 0:
    torch.save(module.state_dict(), "weights.pt")
dist.destroy_process_group()
