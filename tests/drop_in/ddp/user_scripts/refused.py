"""Scripts that a rule cannot serve, for two workers: `refused.py NAME ...`.

Each worker catches the errors, and writes their types and messages to refused-RANK.json.
"""

import atexit
import gc
import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

TRICKLE = "trickle:one_in=3,delay=1"
dist.init_process_group("gloo")
rank = dist.get_rank()


def wrap(module=None, rule="bsp", **options):
    os.environ["ARIGNOTE_RULE"] = rule
    return DistributedDataParallel(nn.Linear(4, 4) if module is None else module, **options)


def train(model, step, steps=2):
    for _ in range(steps):
        model.zero_grad()
        model(torch.randn(3, 4)).square().mean().backward()
        step()


def subgroup():
    wrap(process_group=dist.new_subgroups(1)[0])


def norm_over_subgroup():
    wrap(nn.SyncBatchNorm(4, process_group=dist.new_subgroups(1)[0]))


def ignored_parameter():
    module = nn.Linear(4, 4)
    module._ddp_params_and_buffers_to_ignore = ["bias"]
    wrap(module)


def hook():
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    wrap().register_comm_hook(None, fp16_compress_hook)


def join():
    model = wrap()
    with model.join():
        train(model, lambda: None)


def delayed_all_reduce():
    layer = nn.Linear(4, 4)
    layer.weight.requires_grad = False
    delayed = {"delay_all_reduce_named_params": [("0.bias", layer.bias)]}
    wrap(nn.Sequential(layer), **delayed, param_to_hook_all_reduce=layer.bias)


def compiled_all_reduce():
    from torch._dynamo import config

    with config.patch(optimize_ddp="python_reducer"):
        wrap()


def asynchronous_rule():
    wrap(rule="easgd")


def delayed_gradients():
    wrap(rule="bsp:delay=1")


def sharded_update():
    wrap(rule="bsp:sharded=on")


def zero():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = wrap(rule=TRICKLE)
    train(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1).step)


def lbfgs():
    model = wrap(rule=TRICKLE)
    torch.optim.LBFGS(model.parameters())


def no_optimizer():
    model = wrap(rule=TRICKLE)
    train(model, lambda: next(model.parameters()).data.add_(0.01), steps=300)


def sharded_module():
    from torch.distributed.tensor import distribute_module, init_device_mesh

    return distribute_module(nn.Linear(4, 4), init_device_mesh("cpu", (2,)))


def sharded_weights_in_wrapper():
    wrap(sharded_module())


def sharded_weights_in_optimizer():
    torch.optim.SGD(sharded_module().parameters(), 0.1)


def fsdp():
    from torch.distributed.fsdp import FullyShardedDataParallel

    FullyShardedDataParallel(nn.Linear(4, 4), device_id=torch.device("cpu"))


ENGINE = """
class DeepSpeedEngine:
    def __init__(self, args, model, optimizer=None, config_class=None): pass
    def backward(self, loss): pass
"""


def engine(*arguments, optimizer_name=None, **options):
    """A package with DeepSpeed's names stands in for it."""
    folder = Path(f"packages-{rank}").resolve()
    (folder / "deepspeed/runtime").mkdir(parents=True, exist_ok=True)
    (folder / "deepspeed/__init__.py").touch()
    (folder / "deepspeed/runtime/engine.py").write_text(ENGINE)
    with patch.object(sys, "path", [str(folder), *sys.path]):
        from deepspeed.runtime.engine import DeepSpeedEngine
    # `deepspeed.initialize` always passes the parsed config.
    config = SimpleNamespace(optimizer_name=optimizer_name)
    return DeepSpeedEngine(None, *arguments, config_class=config, **options)


def deepspeed():
    module = nn.Linear(4, 4)
    engine(module, optimizer=torch.optim.SGD(module.parameters(), 0.1))


def deepspeed_with_configured_optimizer():
    try:
        without_optimizer = engine(nn.Linear(4, 4), optimizer_name="adam")
        frozen = nn.Linear(4, 4).requires_grad_(False)
        engine(frozen, torch.optim.SGD(frozen.parameters(), 0.1))
    except RuntimeError:
        raise AssertionError("a teacher was refused") from None
    without_optimizer.backward(None)


def attach():
    import arignote

    arignote.attach(nn.Linear(4, 4))


def other_size():
    dist.init_process_group("gloo", rank=rank, world_size=3)


def other_rank():
    dist.init_process_group("gloo", rank=1 - rank, world_size=2)


def no_size():
    del os.environ["WORLD_SIZE"]
    dist.init_process_group("gloo", f"file://{Path('store').resolve()}")


def other_torch():
    with patch.object(DistributedDataParallel, "_post_forward", lambda _, output: output):
        dist.init_process_group("gloo")


def different_rules():
    os.environ["ARIGNOTE_RULE"] = ("bsp", "diloco")[rank]
    dist.init_process_group("gloo")


gc.freeze()  # It makes the collections below quick.
atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.
errors = {}
for name in sys.argv[1:]:
    script = globals()[name]
    if script in (other_size, other_rank, no_size, other_torch, different_rules):
        if dist.is_initialized():
            dist.destroy_process_group()
    elif not dist.is_initialized():
        dist.init_process_group("gloo")
    try:
        with patch.dict(os.environ):
            script()
    except Exception as error:
        errors[name] = f"{type(error).__name__}: {error}"
    gc.collect()
Path(f"refused-{rank}.json").write_text(json.dumps(errors))
if dist.is_initialized():
    dist.destroy_process_group()
