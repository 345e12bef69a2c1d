"""Run the same two-worker training loop with DDP, or with `attach` for each RULE argument.

Each worker sees half of the features, and leaves its result as ddp-RANK.pt or RULE-RANK.pt.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss

rank = int(os.environ["RANK"])


def train(name, prepare):
    torch.manual_seed(0)
    truth, held_out = torch.randn(16, 4) / 4, torch.randn(256, 16)
    torch.manual_seed(1 + rank)
    module = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))
    optimizer = torch.optim.AdamW(module.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 120)
    model = prepare(module, optimizer)
    for _ in range(100):
        inputs = torch.randn(32, 16)
        inputs[:, rank::2] = 0
        optimizer.zero_grad()
        mse_loss(model(inputs), inputs @ truth).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        scheduler.step()
    with torch.no_grad():
        targets = held_out @ truth
        unexplained = float(mse_loss(module(held_out), targets) / targets.square().mean())
    torch.save({"weights": module.state_dict(), "unexplained": unexplained}, f"{name}-{rank}.pt")


def attaching(rule):
    import arignote

    def prepare(module, optimizer):
        arignote.attach(module, optimizer, rule=rule)
        return module

    return prepare


def wrap(module, _):
    def check(*_):
        # The compiler asks this, and would cut the model at buckets that trickle never sends.
        assert nn.parallel.DistributedDataParallel._get_active_ddp_module() is None

    if os.environ.get("ARIGNOTE_RULE", "").startswith("trickle"):
        module.register_forward_hook(check)
    return nn.parallel.DistributedDataParallel(module)


for rule in sys.argv[1:]:
    train(rule, attaching(rule))
if not sys.argv[1:]:
    dist.init_process_group("gloo")
    train("ddp", wrap)
    dist.destroy_process_group()
