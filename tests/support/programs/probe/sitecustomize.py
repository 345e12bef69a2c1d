"""Record what a published program trains on, and its weights after each step, in `probe-RANK.json`.

A test puts this folder on PYTHONPATH, as a user would with their own `sitecustomize`.
"""

import hashlib
import json
import os
import sys
from pathlib import Path

from arignote.base.internals.imports import after_import

FOLDER = Path.cwd()
record = {"samples": [], "weights": []}
state = {"first": None}


def digest(tensors):
    parts = (one.detach().double().numpy().tobytes() for one in tensors)
    return hashlib.sha256(b"".join(parts)).hexdigest()[:16]


def before_forward(module, arguments):
    import torch

    if torch.is_grad_enabled() and module.training and arguments and not list(module.children()):
        # The first layer gets the samples themselves.
        state["first"] = state["first"] or module
        if module is state["first"]:
            record["samples"] += [digest([sample]) for sample in arguments[0]]


def after_step(optimizer, *_):
    weights = [one for group in optimizer.param_groups for one in group["params"]]
    whole = [one.full_tensor() if hasattr(one, "full_tensor") else one for one in weights]
    record["weights"].append(digest(whole))
    (FOLDER / f"probe-{os.environ['RANK']}.json").write_text(json.dumps(record))


def install():
    from torch.nn.modules.module import register_module_forward_pre_hook
    from torch.optim.optimizer import register_optimizer_step_post_hook

    register_module_forward_pre_hook(before_forward)
    register_optimizer_step_post_hook(after_step)


def skip_memory_stats():
    """The distributed recipes of torchtune log and free a GPU's memory, and stop without one."""
    training = sys.modules["torchtune.training"]
    training.get_memory_stats = training.log_memory_stats = lambda *_, **__: {}
    training.cleanup_before_training = lambda: None


if "RANK" in os.environ:
    after_import("torch", install)
    after_import("torchtune.training", skip_memory_stats)
