"""A DDP script that never names Arignote: `train.py RULE ...`, for two workers.

For each rule it trains once from the start, and once from the checkpoint of that rule in
`released.pt`. Worker 0 writes what it got to `computed.pt`. Without `released.pt`, it resumes
from the checkpoint that it has just made.

`released.pt` is the `computed.pt` of release 0.3.0 (commit 1bb28c07), with the rules in
`tests/runs/test_stored_ddp_script.py`. Never write it again, and do not change what this computes.
"""

import copy
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel

RELEASED = Path(__file__).with_name("released.pt")
CHECKPOINT_STEP, STEPS = 12, 30


def batch(number, rows):
    """Return data that no generator makes, because another torch may draw other numbers."""
    places = torch.arange(number * rows * 6, (number + 1) * rows * 6, dtype=torch.float64)
    inputs = places.square().remainder(1009).sin().float().view(rows, 6)
    return inputs, inputs[:, :2] - inputs[:, 2:4] + inputs[:, 4:].square()


def build():
    layers = nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 2)
    module = nn.Sequential(*layers)
    for weight in (*module[0].parameters(), *module[3].parameters()):
        weight.data.copy_(0.3 * torch.arange(weight.numel()).square().cos().view_as(weight))
    return module


def train(checkpoint=None):
    module, first, result = build(), 0, {}
    optimizer = torch.optim.AdamW(module.parameters(), 0.03, eps=1e-4)
    if checkpoint is not None:
        module.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(copy.deepcopy(checkpoint["optimizer"]))
        first = checkpoint["step"]
    model = DistributedDataParallel(module)
    for step in range(first, STEPS):
        if step == CHECKPOINT_STEP:
            state = {"model": module.state_dict(), "optimizer": optimizer.state_dict()}
            result["checkpoint"] = copy.deepcopy(state) | {"step": step}
        inputs, targets = batch(2 * step + dist.get_rank(), 16)
        optimizer.zero_grad()
        mse_loss(model(inputs), targets).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    inputs, targets = batch(10, 200)
    with torch.no_grad():
        # A copy keeps this worker's weights, which the release evaluated without averaging them.
        result["loss"] = mse_loss(copy.deepcopy(module).eval()(inputs), targets).item()
    return result | {"weights": copy.deepcopy(module.state_dict())}


dist.init_process_group("gloo")
computed = {}
for rule in sys.argv[1:]:
    os.environ["ARIGNOTE_RULE"] = rule
    whole = train()
    if RELEASED.exists():
        checkpoints = [torch.load(RELEASED, weights_only=True)[rule]["whole"]["checkpoint"]]
    else:
        checkpoints = [whole["checkpoint"]]
        dist.broadcast_object_list(checkpoints)
    resumed = train(checkpoints[0])
    del resumed["checkpoint"]
    computed[rule] = {"whole": whole, "resumed": resumed}
if dist.get_rank() == 0:
    torch.save(computed, "computed.pt")
dist.destroy_process_group()
