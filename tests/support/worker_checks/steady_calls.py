"""Count the Python calls per steady-state step on the training thread of an unmodified DDP script.

    steady_calls.py DEVICE KIND:LAYERS ...

Worker 0 prints, for each model, the mean calls of Arignote's functions and of all functions, beyond
those of the same step without the wrapper.
"""

import json
import math
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import arignote
from arignote.drop_in.checks import journal
from arignote.engine import slow_workers
from arignote.session import overwrites

SOURCE = str(Path(arignote.__file__).parent)
WARM_UP_STEPS, STEPS = 36, 24
"""Arignote runs none of its periodic checks from step 37 to step 60."""
OPTIMIZERS = {
    "plain": lambda trained: torch.optim.AdamW(trained, fused=True),
    "lora": lambda trained: torch.optim.AdamW(trained, fused=True),
    "sgd": lambda trained: torch.optim.SGD(trained, 0.01, 0.9, nesterov=True, foreach=True),
    "coupled decay": lambda trained: torch.optim.Adam(trained, weight_decay=0.1, fused=True),
    "unknown": lambda trained: torch.optim.RMSprop(trained, foreach=True),
}
# Neither a slow machine nor a fast one must add calls.
journal._SECONDS_APART = math.inf
slow_workers._LEAST_SECONDS = 0


class Model(nn.Module):
    """A model with two trainable tensors per layer, a buffer and optional frozen modules."""

    def __init__(self, layers, has_frozen):
        super().__init__()
        self.trained = nn.ParameterList(torch.randn(4, 4) for _ in range(2 * layers))
        self.in_order = list(self.trained)
        frozen = (nn.Sequential(nn.Linear(2, 2), nn.LayerNorm(2)) for _ in range(4 * layers))
        self.frozen = nn.ModuleList(frozen if has_frozen else ()).requires_grad_(False)
        self.register_buffer("mask", torch.ones(4, 4).tril())

    def forward(self, batch):
        return (torch.stack(self.in_order) * self.mask - batch).square().mean()


def calls_of(model, kind, device):
    optimizer = OPTIMIZERS[kind]([one for one in model.parameters() if one.requires_grad])
    generator = torch.Generator().manual_seed(dist.get_rank())
    counts = {"own": 0, "all": 0}

    def count(frame, event, _):
        if event == "call":
            counts["all"] += 1
            counts["own"] += frame.f_code.co_filename.startswith(SOURCE)

    for step in range(WARM_UP_STEPS + STEPS):
        batch = torch.randn(4, 4, generator=generator).to(device)
        # No worker may wait for the other, because a wait polls.
        dist.group.WORLD.barrier().wait()
        sys.setprofile(count if step >= WARM_UP_STEPS else None)
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()
        sys.setprofile(None)
    return {name: total / STEPS for name, total in counts.items()}


def launch_no_kernels():
    """Make Triton launches no-ops, since interpreting them is slow and only host calls count."""
    del sys.modules["arignote.rules.trickle.passes.with_triton"]
    import triton

    from arignote.rules.trickle.passes import fastest

    triton.JITFunction.run = lambda *_, **__: None
    fastest.has_kernel = lambda *_: True
    overwrites._IDLE_STEPS = 8  # It would go on waiting for an exchange that changes something.


def main(device, *models):
    dist.init_process_group("gloo")
    if device != "cpu":
        launch_no_kernels()
        device = torch.device(device, dist.get_rank())
        torch.cuda.set_device(device)
    found = {}
    for name in models:
        kind, layers = name.split(":")
        torch.manual_seed(0)
        module = Model(int(layers), kind == "lora").to(device)
        found[name] = calls_of(nn.parallel.DistributedDataParallel(module), kind, device)
        if device == "cpu":
            found[name]["all"] -= calls_of(Model(int(layers), False), kind, device)["all"]
    if dist.get_rank() == 0:
        sys.stdout.write(json.dumps(found) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
