"""Check that `qsgd` with a 3:1 batch split between two workers matches single-process training."""

import copy
import os
from functools import partial
from unittest.mock import patch

import auto_habits
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.nn import all_reduce
from torch.nn.parallel import DistributedDataParallel as DDP  # noqa: N817
from torch.utils.data import DataLoader, DistributedSampler

from arignote.base.errors import UserError

dist.init_process_group("gloo")
RANK = dist.get_rank()
torch.manual_seed(0)
ROWS = torch.randn(44, 5)
IS_ALONE = False


def centered(layer, rows):
    """A CPU substitute for SyncBatchNorm that all-reduces in both forward and backward."""
    sums = torch.cat([rows.sum(0), torch.tensor([len(rows)])])
    sums = sums if IS_ALONE else all_reduce(sums)
    return (rows - sums[:-1] / sums[-1]) * layer.weight + layer.bias


nn.SyncBatchNorm.forward = centered
DDP._passing_sync_batchnorm_handle = lambda *_: None


def loader():
    if IS_ALONE:
        return DataLoader(ROWS, 8)
    return DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, shuffle=False))


def train(wrap, middle=nn.Identity):
    """Train with two synchronized backward passes per step and a short final batch."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(5, 7), middle(7), nn.ReLU(inplace=True), nn.Linear(7, 1))
    model = net if IS_ALONE else wrap(net)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for number, rows in enumerate(loader()):
        (model(rows) - rows[:, :1]).square().mean().backward()
        if number % 2:
            optimizer.step()
            optimizer.zero_grad()
    return [*model.parameters()]


def with_own_hook(net):
    model = DDP(net)
    model.register_comm_hook(None, allreduce_hook)
    return model


def wrapped_twice(net):
    first = DDP(net)
    first(next(iter(loader())))
    second = DDP(net)
    second.kept = [first]
    return second


def in_two_wrappers(net):
    return nn.Sequential(DDP(net[:2]), DDP(net[2:].requires_grad_()))


def handed_over():
    """Check a switch to `trickle` on an epoch's last step, when the next starts in eval mode."""
    auto_habits.pretend_link(0.9)
    model = DDP(nn.Linear(5, 1, bias=False))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    data = DataLoader(ROWS[:32], 4, sampler=DistributedSampler(ROWS[:32]))
    for epoch in range(3):
        for rows in data:
            model.train()
            optimizer.zero_grad()
            model(rows).mean().backward()
            optimizer.step()
            assert len(rows) == (6, 2)[RANK]
            # trickle weights the steps, so it must get each worker's gradient as it is.
            assert not epoch or torch.allclose(model.module.weight.grad, rows.mean(0))
        model.eval()


with patch.dict(os.environ, ARIGNOTE_RULE="qsgd:bits=32"):
    cases = [(DDP, nn.SyncBatchNorm), (lambda net: copy.deepcopy(DDP(net)),)]
    options = "find_unused_parameters", "static_graph", "gradient_as_bucket_view"
    cases += [(partial(DDP, **{option: True}),) for option in options]
    for case in [(DDP,), (with_own_hook,), (wrapped_twice,), (in_two_wrappers,), *cases]:
        together = train(*case)
        IS_ALONE = True
        torch.testing.assert_close(together, train(*case), msg=str(case))
        IS_ALONE = False
    joining = DDP(nn.Linear(5, 1))
    with pytest.raises(UserError, match=r"uses join\(\)"), joining.join():
        joining(next(iter(loader())))
    del joining
handed_over()
layer = nn.Linear(5, 1)
delayed = {"delay_all_reduce_named_params": [("bias", layer.bias)]}
with pytest.raises(UserError, match="delay_all_reduce_named_params"):
    DDP(layer, **delayed, param_to_hook_all_reduce=layer.weight)
dist.destroy_process_group()
