"""A loop that stops mid-epoch (argument `begin`) and resumes in a new process (`go-on`)."""

from __future__ import annotations

import signal
import sys
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import arignote
from arignote.engine.state_files import weights_sha256

EPOCHS, RULES = 3, ("bsp", "local-sgd:period=4", "easgd-sync:period=3")


def train(rule: str, *, stops: bool, goes_on: bool) -> None:
    """Run all or part of a training run, and print a hash of the final weights."""
    torch.manual_seed(0)
    inputs = torch.randn(101, 8)
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True))
    model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Tanh(), nn.Linear(16, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
    replica = arignote.attach(model, optimizer, rule=rule)
    loader = replica.shard(DataLoader(data, batch_size=12 // replica.size, shuffle=True))
    things: dict[str, Any] = {
        "model": model,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "loader": loader,
    }
    folder = f"run-{rule.partition(':')[0]}"
    state = arignote.load(folder, **things) if goes_on else {}
    assert bool(state) == goes_on
    for epoch in range(state.get("epoch", 0), EPOCHS):
        for inputs, targets in loader:
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()
            if stops and epoch == 1 and replica.steps >= 13:
                if arignote.rank() == replica.size - 1 and not replica.stopping:
                    signal.raise_signal(signal.SIGUSR1)
                if replica.stopping:
                    arignote.save(folder, **things, epoch=epoch)
                    return
        scheduler.step()
    with replica.consensus():
        digest = weights_sha256(model.state_dict())
    arignote.print(f"{rule} {replica.steps} {digest}")


for name in RULES:
    if sys.argv[1] == "begin":
        train(name, stops=False, goes_on=False)
        train(name, stops=True, goes_on=False)
    else:
        train(name, stops=False, goes_on=True)
