"""Run several DDP scripts in one launch of the workers: `drop_in_scripts.py RULE/JOB ...`.

Each script runs in the directory RULE/JOB, where worker 0 records the steps in which it called a
collective. Under torchrun, `PlainRounds` replaces the rules that take local steps.
"""

import atexit
import gc
import json
import os
import runpy
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.nn import all_reduce
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

SCRIPTS = Path(__file__).parents[2] / "drop_in/ddp/user_scripts"
PERIOD = 3
JOBS = {
    "gpt": "gpt.py",
    "gpt-resumed": "gpt.py ../gpt/checkpoint.pt",
    "images": "images.py",
    "images-resumed": "images.py --resume ../images/checkpoint.pt",
    "gan": "gan.py",
    "closure": "variants.py closure",
    "sync-norm": "variants.py sync-norm",
    "compile-before": "variants.py compile-before",
    "compile-after": "variants.py compile-after",
    "accelerate": "accelerated.py",
    "accelerate-resumed": "accelerated.py ../accelerate/state",
    "trainer": "lora.py",
    "trainer-resumed": "lora.py --resume ../trainer/out/checkpoint-4",
    "trainer-checkpointing": "lora.py --checkpointing",
    "lightning": "lit.py",
    "lightning-resumed": "lit.py --resume ../lightning/last.ckpt",
    "lightning-manual": "lit.py --manual",
    "lightning-twice": "lit.py --twice",
    "compiled-step": "equal_data.py compiled",
    **{
        f"{name}-disjoint": f"disjoint.py {name}" for name in ("lightning", "accelerate", "trainer")
    },
    **{
        f"{framework}-{precision}": f"equal_data.py {framework} {precision}"
        for framework in ("lightning", "accelerate", "trainer")
        for precision in ("bf16", "fp16")
    },
}


class PlainRounds:
    """A reference implementation of Local SGD and DiLoCo for one DDP module, in plain PyTorch."""

    def __init__(self, ddp, rule):
        ddp.register_comm_hook(None, noop_hook)
        ddp.modules_buffers = []
        self.weights = [p for p in ddp.parameters() if p.requires_grad]
        self.rule, self.steps, self.old = rule, 0, None

    def before_step(self, *_):
        if self.old is None:
            self.old = [weight.detach().clone() for weight in self.weights]
            options = {"lr": 0.7, "momentum": 0.9, "nesterov": True}
            self.outer = torch.optim.SGD(
                self.old, **options if self.rule == "diloco" else {"lr": 1}
            )

    @torch.no_grad()
    def after_step(self, optimizer, *_):
        # Of several optimizers of a module, that of the last layer steps last in our scripts.
        if not any(p is self.weights[-1] for g in optimizer.param_groups for p in g["params"]):
            return
        self.steps += 1
        if self.steps % PERIOD:
            return
        for old, weight in zip(self.old, self.weights, strict=True):
            old.grad = (old - weight) / dist.get_world_size()
            dist.all_reduce(old.grad)
        self.outer.step()
        for old, weight in zip(self.old, self.weights, strict=True):
            weight.copy_(old)


def use_plain_rounds(stack, rule, job):
    construct, all_rounds = DistributedDataParallel.__init__, {}

    def construct_with_rounds(ddp, module, *arguments, **options):
        # A module that is wrapped again goes on from the mean of the workers.
        for weight in module.parameters() if module in all_rounds else ():
            dist.all_reduce(weight.data.div_(dist.get_world_size()))
        construct(ddp, module, *arguments, **options)
        all_rounds[module] = PlainRounds(ddp, rule)

    def for_all(method):
        def hook(*arguments):
            for rounds in all_rounds.values():
                method(rounds, *arguments)

        return hook

    stack.enter_context(patch.object(DistributedDataParallel, "__init__", construct_with_rounds))
    stack.enter_context(register_optimizer_step_pre_hook(for_all(PlainRounds.before_step)))
    stack.enter_context(register_optimizer_step_post_hook(for_all(PlainRounds.after_step)))
    if job.startswith("trainer"):
        from transformers import TrainingArguments

        never = property(lambda _: False, lambda *_: None)
        stack.enter_context(patch.object(TrainingArguments, "average_tokens_across_devices", never))


class GatheredNorm(torch.nn.BatchNorm1d):
    """A reference implementation of SyncBatchNorm, because PyTorch's version needs GPUs."""

    def forward(self, rows):
        rank, size = dist.get_rank(), dist.get_world_size()
        padded = torch.cat([rows * (rank == other) for other in range(size)])
        return super().forward(all_reduce(padded)).chunk(size)[rank]

    @classmethod
    def convert(cls, model):
        for layer in model.modules():
            if isinstance(layer, torch.nn.BatchNorm1d):
                layer.__class__ = cls
        return model


def note_collectives(stack):
    """Return a list that records the optimizer step count at each of the script's collectives."""
    steps, noted = [], []
    stack.enter_context(register_optimizer_step_post_hook(lambda *_: steps.append(None)))

    def noting(original):
        def collective(*arguments, **options):
            noted.append(len(steps))
            return original(*arguments, **options)

        return collective

    for name in ("all_reduce", "all_gather", "all_gather_into_tensor", "broadcast", "barrier"):
        stack.enter_context(patch.object(dist, name, noting(getattr(dist, name))))
    return noted


def command_of(job):
    if job in JOBS:
        return JOBS[job]
    first = job.removesuffix("-resumed")
    return first.replace("uneven-", "uneven.py ") + (f" ../{first}" if first != job else "")


def run(rule, job, is_reference):
    folder = Path(rule, job)
    folder.mkdir(parents=True, exist_ok=True)
    script, *arguments = command_of(job).split()
    with ExitStack() as stack:
        stack.callback(os.chdir, Path.cwd())
        os.chdir(folder)
        stack.enter_context(patch.dict(os.environ))
        stack.enter_context(patch.object(sys, "argv", [script, *arguments]))
        if not is_reference:
            is_complete = rule == "bsp" or ":" in rule
            os.environ["ARIGNOTE_RULE"] = rule if is_complete else f"{rule}:period={PERIOD}"
        elif rule != "bsp":
            use_plain_rounds(stack, rule, job)
        noted = note_collectives(stack) if job == "trainer" else []
        runpy.run_path(str(SCRIPTS / script), run_name="__main__")
        if os.environ["RANK"] == "0":
            Path("collectives.json").write_text(json.dumps(sorted(set(noted))))
    if "accelerate" in sys.modules:
        sys.modules["accelerate"].state.AcceleratorState._reset_state(reset_partial_state=True)
    # The next script may read what worker 0 has written.
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    dist.barrier()
    dist.destroy_process_group()
    gc.collect()
    # Each later collection would walk through the frameworks' modules again.
    gc.freeze()
    atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.


def main():
    is_reference = "ARIGNOTE_RULE" not in os.environ
    if is_reference:
        # A second group would meet the keys of the first in torchrun's store, so all share one.
        dist.init_process_group("gloo")
        torch.nn.SyncBatchNorm.convert_sync_batchnorm = GatheredNorm.convert
        destroy = dist.destroy_process_group
        dist.init_process_group = dist.destroy_process_group = lambda *_, **__: None
    for name in sys.argv[1:]:
        run(*name.split("/"), is_reference)
    if is_reference:
        destroy()


if __name__ == "__main__":
    main()
