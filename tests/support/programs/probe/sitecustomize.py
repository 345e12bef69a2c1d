"""Record a third-party training script's inputs and per-step weights in `probe-RANK.json`.

A test puts this folder on PYTHONPATH, as a user would with their own `sitecustomize`. It only uses
torch's hooks, and replaces nothing but the timings.
"""

import hashlib
import json
import os
from pathlib import Path

import supplied_timings

supplied_timings.install()
FOLDER = Path.cwd()
record = {"samples": [], "weights": [], "precisions": {}}
state = {"first": None}


def digest(tensors):
    parts = (tensor.detach().cpu().double().numpy().tobytes() for tensor in tensors)
    return hashlib.sha256(b"".join(parts)).hexdigest()[:16]


def after_forward(module, arguments, result):
    import torch

    # Before the first step, programs also run their models to find shapes.
    if not (record["weights"] and torch.is_grad_enabled()):
        return
    if isinstance(module, torch.nn.Linear | torch.nn.Conv2d):
        record["precisions"][f"{result.dtype} on {result.device}"] = type(module).__name__
    if arguments and not list(module.children()):
        # The first layer gets the samples themselves.
        state["first"] = state["first"] or module
        if module is state["first"]:
            record["samples"] += [digest([sample]) for sample in arguments[0]]


def after_step(optimizer, *_):
    import torch

    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    whole = [part.full_tensor() if hasattr(part, "full_tensor") else part for part in weights]
    assert all(part.isfinite().all() for part in whole), "the weights are not finite"
    record["weights"].append(digest(whole))
    record["backend"] = torch.distributed.is_initialized() and torch.distributed.get_backend()
    (FOLDER / f"probe-{os.environ['RANK']}.json").write_text(json.dumps(record))


def install():
    from torch.nn.modules.module import register_module_forward_hook
    from torch.optim.optimizer import register_optimizer_step_post_hook

    register_module_forward_hook(after_forward)
    register_optimizer_step_post_hook(after_step)


if "RANK" in os.environ:
    from arignote.base.internals.imports import after_import

    after_import("torch", install)
