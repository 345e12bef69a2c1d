"""Shared building blocks for the FSDP test scripts: a small model, a training loop and a runner."""

import os
import sys

import torch
from sides import RANK, assert_close, lines, of_worker_0, sharder, whole
from torch import nn

LAUNCHED = os.environ["ARIGNOTE_RULE"]
"""The rule that this program was started with, saved because `sharder` overwrites it."""
TRICKLE = "trickle:one_in=3,delay=1"
generator = torch.Generator()


def network(seed=0):
    torch.manual_seed(seed)
    generator.manual_seed(RANK)
    return nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Linear(9, 1))


def build(side, mesh=None, seed=0):
    model = network(seed)
    sharder(side, mesh)(model[0])
    return sharder(side, mesh)(model)


def adam(model):
    return torch.optim.AdamW(model.parameters(), 0.02, eps=1e-3)


def backward(model):
    x = torch.randn(8, 6, generator=generator)
    loss = (model(x) - x[:, :1]).square().mean()
    loss.backward()
    return loss.detach()


def train(model, steps=4, optimizer=None):
    optimizer = optimizer or adam(model)
    for _ in range(steps):
        backward(model)
        optimizer.step()
        optimizer.zero_grad()
    return optimizer


def assert_said(words, times=1):
    assert sum(words in line for line in lines) == times * (RANK == 0), lines


def assert_one_model(model):
    assert_close(whole(model), of_worker_0(whole(model)), 0)


def like_plain(script):
    return lambda: assert_close(whole(script(LAUNCHED)), whole(script("plain")))


def run(cases):
    """Run the test cases that are named on the command line."""
    for name in sys.argv[1:]:
        print(name, file=sys.stderr)
        lines.clear()
        cases[name]()
