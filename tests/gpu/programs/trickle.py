"""A DDP script that names NCCL, on GPUs, on CPUs and on both; each stops once, and resumes."""

import copy
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from common import counts, report, simulation

STEPS = 9
GPU = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
CPU = torch.device("cpu")
torch.cuda.set_device(GPU)
if hosts := os.environ.get("HOSTS"):
    from arignote.rules import two_level

    # The workers of one host pretend to be on several, or bsp/trickle would have one sender.
    def start(rule, replica, original=two_level.TwoLevel.start):
        own = hosts[rule.comm.rank]
        rule.comm = copy.copy(rule.comm)
        neighbors = [rank for rank, host in enumerate(hosts) if host == own]
        rule.comm.__class__ = type("Apart", (type(rule.comm),), {"neighbors": neighbors})
        original(rule, replica)

    two_level.TwoLevel.start = start
else:
    from arignote.rules.trickle import amount, choice

    # An amount that is left open must not depend on timing here. It changes once.
    def follow(chooser, timing, step):
        if step == 6 and chooser.follows_link:
            chooser.amount = amount.Amount(2, 1)
            return chooser.amount
        return None

    amount.choose = lambda *_, **__: amount.Amount(3, 2)
    choice.AmountTuner.follow = follow
dist.init_process_group("nccl")
RANK = dist.get_rank()


def train(device, checkpoint=None):
    """Return the losses, a checkpoint, and what the last step has asked of the device."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(12, 24), nn.Tanh(), nn.Linear(24, 1)).to(device)
    wrapped = DistributedDataParallel(module, device_ids=None if device == CPU else [device])
    optimizer = torch.optim.AdamW(wrapped.parameters(), lr=0.02, fused=True)
    if checkpoint:
        module.load_state_dict(checkpoint[0])
        optimizer.load_state_dict(checkpoint[1])
    batches = torch.randn(STEPS, 32, 12, generator=torch.Generator().manual_seed(RANK)).to(device)
    losses = []
    for batch in batches:
        before = counts()
        optimizer.zero_grad()
        loss = (wrapped(batch) - batch[:, :1]).square().mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.detach())
    asked = counts() - before
    return torch.stack(losses).tolist(), (module.state_dict(), optimizer.state_dict()), asked


def with_resume(device):
    first, checkpoint, _ = train(device)
    second, _, asked = train(device, checkpoint)
    return {"losses": first + second, **asked}


results = {"gpus": with_resume(GPU), "cpus": with_resume(CPU)}
results["nccl groups"] = simulation.machine.nccl_groups if simulation else 0
if not hosts:
    results["mixed"] = with_resume(GPU if RANK else CPU)
report(RANK, results)
dist.barrier()
dist.destroy_process_group()
