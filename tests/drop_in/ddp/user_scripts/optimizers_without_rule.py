"""Plain DDP on two hosts stops if the optimizers differ, unless a worker steps on its own."""

import os
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn

from arignote.base import failure
from arignote.base.errors import UserError
from arignote.drop_in.checks import same_optimizers

os.environ["LOCAL_WORLD_SIZE"] = "1"
dist.init_process_group("gloo")
rank = dist.get_rank()
same_optimizers._WAIT_SECONDS = 600  # A busy machine must not change the outcome.


def report_and_exit(error, _):
    raise SystemExit(error)


failure.report_and_exit = report_and_exit


def new_model():
    return nn.parallel.DistributedDataParallel(nn.Linear(2, 2))


def train(model, rate, *, is_local=False, has_closure=False):
    optimizer = torch.optim.SGD(model.parameters(), rate)

    def backward():
        with model.no_sync() if is_local else nullcontext():
            model(torch.ones(2)).sum().backward()

    if has_closure:
        # Lightning validates before its first step.
        with torch.no_grad():
            model(torch.ones(2))
        optimizer.step(backward)
    else:
        backward(), optimizer.step()


train(new_model(), 0.1)
train(new_model(), 0.1 + rank, is_local=True)
for has_closure in (False, True):
    with pytest.raises(SystemExit, match=r"lr .* is 0.1 for worker 0 .* but 1.1 for") as stop:
        train(new_model(), 0.1 + rank, has_closure=has_closure)
    assert isinstance(stop.value.code, UserError)

# Steps that precede the wrapper's first forward pass neither count nor use up the comparison.
model = new_model()
train(model.module, 0.1 + rank)
(optimizer := torch.optim.SGD(model.parameters(), 0.1)).step()
optimizer.param_groups[0]["lr"] += rank
model(torch.ones(2)).sum().backward()
with pytest.raises(SystemExit, match="lr"):
    optimizer.step()

# Rank 0 tries another learning rate before all workers train.
same_optimizers._WAIT_SECONDS = 0.2
model = new_model()
model(torch.ones(2)).sum().backward()
rank or train(model.module, 1e-7)
dist.barrier()
train(model, 0.1)
dist.barrier()
dist.destroy_process_group()
