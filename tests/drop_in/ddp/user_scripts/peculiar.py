"""DDP loops with peculiarities, each of which checks its own result; for two workers."""

import copy
import io
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)


def wrap(module, rule="bsp"):
    os.environ["ARIGNOTE_RULE"] = rule
    return DistributedDataParallel(module)


def train(model, optimizer, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        (model(torch.randn(6, 4)) - 1).square().mean().backward()
        optimizer.step()


def of_all(tensor):
    parts = [torch.empty_like(tensor) for _ in range(2)]
    dist.all_gather(parts, tensor.detach())
    return parts


def workers_agree(module):
    return torch.equal(*of_all(parameters_to_vector(module.parameters())))


class NormAndReLU(nn.SyncBatchNorm):
    def forward(self, inputs):
        return super().forward(inputs).relu()


def subclass_of_batch_norm():
    model, inputs = wrap(NormAndReLU(4)), torch.randn(6, 4)
    expected = nn.BatchNorm1d(4)(torch.cat(of_all(inputs))).relu().chunk(2)[rank]
    torch.testing.assert_close(model(inputs), expected)
    file = io.BytesIO()
    torch.save(model.module, file)
    file.seek(0)
    loaded = torch.load(file, weights_only=False)
    assert type(loaded) is NormAndReLU
    assert torch.equal(loaded.running_mean, model.module.running_mean)


def second_wrapper():
    module = nn.Linear(4, 2)
    for rule in ("bsp", "bsp", "local-sgd:period=2", "local-sgd:period=2"):
        train(wrap(module, rule), torch.optim.SGD(module.parameters(), 0.1), 4)
        assert workers_agree(module), rule


def ignored_table():
    module = nn.Linear(4, 2)
    module.table = nn.Parameter(torch.full((3,), float(rank)), requires_grad=False)
    module._ddp_params_and_buffers_to_ignore = ["table"]
    wrap(module)
    assert module.table.tolist() == [rank] * 3


def frozen_copy_on_one_worker():
    model = wrap(nn.Linear(4, 2))
    if rank == 0:
        inputs = torch.randn(6, 4)
        assert torch.equal(copy.deepcopy(model).requires_grad_(False)(inputs), model.module(inputs))


def switch_of_optimizers():
    model = wrap(nn.Linear(4, 2), "local-sgd:period=4")
    adam, sgd = torch.optim.Adam(model.parameters()), torch.optim.SGD(model.parameters(), 0.1)
    for optimizer in (adam, sgd, adam):
        train(model, optimizer, 3)
        assert not workers_agree(model)
        train(model, optimizer, 1)
        assert workers_agree(model)


def rules_that_the_command_line_names():
    """Each worker has gradients for two of four columns, and gets the others from its peer."""
    for rule in sys.argv[1:]:
        module = nn.Linear(4, 2, bias=False)
        nn.init.zeros_(module.weight)
        model, own = wrap(module, rule), torch.eye(4)[rank::2]
        optimizer = torch.optim.SGD(model.parameters(), 0.2)
        for _ in range(160):
            optimizer.zero_grad()
            (model(own) - 1).square().mean().backward()
            optimizer.step()
        assert (module.weight - 1).abs().max() < 0.5, (rule, module.weight)


subclass_of_batch_norm()
second_wrapper()
ignored_table()
frozen_copy_on_one_worker()
switch_of_optimizers()
rules_that_the_command_line_names()
dist.destroy_process_group()
