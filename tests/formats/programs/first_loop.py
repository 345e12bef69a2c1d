"""Own loops as the release of format 1 allowed them, without saving: `first_loop.py RULE ...`.

Writes the final weights to whole/NAME.safetensors.
"""

import sys
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

import arignote


def train(rule):
    torch.manual_seed(0)
    inputs, targets = torch.randn(44, 16), torch.arange(44) % 3
    hidden = nn.Linear(16, 12, bias=False), nn.BatchNorm1d(12), nn.Tanh()
    model = nn.Sequential(*hidden, nn.Linear(12, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    replica = arignote.attach(model, optimizer, rule=rule)
    batches = replica.batches(len(inputs), batch_size=4)
    for _ in range(3):
        for batch in batches:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs[batch]), targets[batch]).backward()
            replica.step(samples=len(batch))
    with replica.consensus():
        if replica.rank == 0:
            Path("whole").mkdir(exist_ok=True)
            weights = {key: value.clone() for key, value in model.state_dict().items()}
            save_file(weights, f"whole/{rule.partition(':')[0]}.safetensors")


for rule in sys.argv[1:]:
    train(rule)
