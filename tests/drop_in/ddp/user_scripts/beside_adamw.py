"""Optimizers that wrap or follow AdamW leave the weights as AdamW alone makes them."""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel


class Average(torch.optim.Optimizer):
    def __init__(self, parameters, **defaults):
        super().__init__(parameters, defaults)

    @torch.no_grad()
    def step(self):
        for one in self.param_groups[0]["params"]:
            self.state[one].setdefault("average", one.clone()).lerp_(one, 0.02)


class Wrapper(torch.optim.Optimizer):
    def __init__(self, inner):
        super().__init__(inner.param_groups, inner.defaults)
        self.inner = inner

    def step(self):
        self.inner.step()


def train(habit):
    torch.manual_seed(0)
    module = nn.Linear(32, 16)
    model = DistributedDataParallel(module)
    average = Average(module.parameters()) if habit == "built first" else None
    optimizer = torch.optim.AdamW(module.parameters(), 0.003)
    if habit in ("always", "rarely") or (habit == "on worker 0" and dist.get_rank() == 0):
        average = Average(optimizer.param_groups)
    if habit == "with a rate":
        average = Average(module.parameters(), lr=0.02)
    if habit == "wrapped":
        optimizer = Wrapper(Wrapper(optimizer))
    torch.manual_seed(1 + dist.get_rank())
    for step in range(16):
        model(torch.randn(4, 32)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if average is not None and (habit != "rarely" or step % 5 == 4):
            average.step()
    return module.weight.detach().clone()


dist.init_process_group("gloo")
for rule in ("local-sgd:period=4", "trickle:one_in=15,delay=1"):
    os.environ["ARIGNOTE_RULE"] = rule
    alone = train("alone")
    for habit in ("always", "rarely", "built first", "on worker 0", "wrapped"):
        assert torch.equal(train(habit), alone), (rule, habit)
train("with a rate")
dist.destroy_process_group()
