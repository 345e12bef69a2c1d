"""What optimizers, schedulers and gradient scalers tell each other."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from arignote.base.internals.assumptions import assumption, small_parameter, works
from arignote.base.lazy import LazyModule, torch

UNSCALES_ITSELF = "_step_supports_amp_scaling"
"""The attribute of an optimizer whose `step` a GradScaler calls even if a gradient is infinite."""
_optimizers = LazyModule("torch.optim.optimizer")


def mark_as_stepped(optimizer: Any) -> None:
    """Keep torch's schedulers from warning that `optimizer` has not made a step."""
    optimizer._opt_called = True


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a hook runs in `optimizer.step()`, or we cannot tell."""
    return not works("step hooks") or _count_step_hooks(optimizer) > 0


def _count_step_hooks(optimizer: torch.optim.Optimizer) -> int:
    own = optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks
    common = _optimizers._global_optimizer_pre_hooks, _optimizers._global_optimizer_post_hooks
    modules = [getattr(hook, "__module__", "") or "" for hooks in common for hook in hooks.values()]
    # Ours only watch, and on some workers alone, which must still update as the others do.
    of_others = [module for module in modules if not module.startswith("arignote.")]
    return sum(len(hooks) for hooks in own) + len(of_others)


@assumption("step hooks")
def _step_hooks_are_counted() -> bool:
    # A real optimizer would import the compiler.
    optimizer = object.__new__(torch.optim.Optimizer)
    optimizer.__setstate__({"defaults": {}})
    before = _count_step_hooks(optimizer)
    optimizer.register_step_pre_hook(lambda *_: None)
    optimizer.register_step_post_hook(lambda *_: None)
    return _count_step_hooks(optimizer) == before + 2


@assumption("GradScaler")
def _scaler_leaves_the_step_to_us() -> bool:
    parameter, seen = small_parameter(), list[bool]()
    parameter.grad = torch.full_like(parameter, torch.inf)
    optimizer: Any = SimpleNamespace(
        param_groups=[{"params": [parameter]}],
        step=lambda: seen.append(bool(optimizer.found_inf) and float(optimizer.grad_scale) == 4),
    )
    setattr(optimizer, UNSCALES_ITSELF, True)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    scaler.scale(parameter.detach())
    scaler.step(optimizer)
    return seen == [True]
