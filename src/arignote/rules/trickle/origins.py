"""Where the optimizer's step began, which gives its step d without a copy of the weights.

With x the weights after the step, d = x - origin. So the origin is what weight decay alone would
have made of the weights. Torch's Adam, AdamW and SGD leave enough in their state to go back there:

    origin = x + a first / (sqrt(second) + b)       Adam, with its two moments
    origin = c x + a first + b second               SGD, with its momentum and the gradient

Other optimizers need a copy of the weights, which is `first` in the second line. A wrong origin
loses no work: the difference counts as a change by the script, which is sent but not stretched.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer

from arignote.base import accelerator, internals
from arignote.replica.base import Replica, real
from arignote.replica.torch_replica import is_normalizing
from arignote.replica.views import gradient_of, local
from arignote.rules.trickle import weight_decay

_Group = Mapping[str, Any]


class Origin(NamedTuple):
    """The terms of the formula for one tensor, whose strides they have. The default gives d = 0."""

    first: Tensor | None = None
    second: Tensor | None = None
    a: float = 0.0
    b: float = 0.0
    c: float = 1.0
    is_adam: bool = False
    betas: tuple[float, float] = (0.0, 0.0)
    steps: Tensor | None = None
    """Adam's counter, if it is on a GPU. Then a and b still lack the bias correction."""

    def corrected(self, steps: float) -> Origin:
        """Return Adam's origin with the bias correction for so many steps."""
        # The counter is 0 if a GradScaler has skipped the first step.
        steps = max(steps, 1)
        root = math.sqrt(1 - self.betas[1] ** steps)
        a = self.a * root / (1 - self.betas[0] ** steps)
        return Origin(self.first, self.second, a, self.b * root, is_adam=True)


def all_corrected(origins: Sequence[Origin]) -> Sequence[Origin]:
    """Complete the origins that still have a counter, with one wait for their GPU."""
    counters = [origin.steps for origin in origins if origin.steps is not None]
    if not counters:
        return origins
    steps = iter(torch.stack(counters).tolist())
    return [one if one.steps is None else one.corrected(next(steps)) for one in origins]


class Origins:
    """Finds the origins of a replica's tensors, in the order of `replica.shapes`."""

    def __init__(self, replica: Replica) -> None:
        self.keeps_copies = False
        """Whether a known optimizer gets copies too, because its state did not explain a step."""
        self.decay_rates = [0.0 for shapes in replica.shapes for _ in shapes]
        """The fraction that weight decay takes from each tensor in the current step."""
        self._copies: dict[int, Tensor] = {}

    def before_step(self, replica: Replica, tensors: Sequence[Tensor]) -> None:
        """Note the rates of weight decay, and copy the `tensors` that no state will explain."""
        optimizers = replica._updating_optimizers()
        parameters = replica._optimized_tensors()
        if parameters:
            self.decay_rates = weight_decay.decay_rates(optimizers, parameters)
        copied: Sequence[int] = range(len(tensors))
        # Of several optimizers, each may make any number of steps before the rule runs.
        if len(optimizers) == 1 and _is_known(optimizers[0]) and not self.keeps_copies:
            known = {id(one) for group in optimizers[0].param_groups for one in group["params"]}
            copied = [number for number in copied if id(parameters[number]) not in known]
        self._copies = {number: self._room_for(number, tensors[number]) for number in copied}
        sources = [tensors[number] for number in copied]
        internals.for_each("copy_", list(self._copies.values()), sources)

    def _room_for(self, number: int, tensor: Tensor) -> Tensor:
        if number in self._copies:
            return self._copies[number]
        return torch.empty_like(tensor)

    def after_step(self, replica: Replica, tensors: Sequence[Tensor]) -> list[Origin]:
        """Return the origins of `tensors`, provided that the optimizer has not skipped its step."""
        origins = [Origin()] * len(tensors)
        if len(self._copies) < len(tensors):
            origins = self._from_state(replica, tensors)
        for number, copy in self._copies.items():
            kept = 1 - self.decay_rates[number]
            origins[number] = Origin(_like(tensors[number], copy), a=kept, c=0.0)
        return origins

    def _from_state(self, replica: Replica, tensors: Sequence[Tensor]) -> list[Origin]:
        optimizer = replica._updating_optimizers()[0]
        groups: dict[int, _Group] = {}
        for group in optimizer.param_groups:
            # The rate may be a tensor on a GPU, so it is read only once.
            plain = {**group, "lr": float(group["lr"])}
            groups |= dict.fromkeys(map(id, group["params"]), plain)
        origins = []
        rows = zip(replica._optimized_tensors(), tensors, self.decay_rates, strict=True)
        for parameter, weights, decay_rate in rows:
            settings = groups.get(id(parameter))
            state = optimizer.state.get(parameter, {})
            gradient = gradient_of(parameter)
            if settings is None or gradient is None:
                origins.append(Origin())
            elif isinstance(optimizer, SGD):
                origins.append(_of_sgd(weights, gradient, state, settings, decay_rate))
            else:
                origins.append(_of_adam(weights, state, settings))
        return origins


def unknown_beside_adam(replica: Replica) -> str:
    """Return the name of an unknown optimizer for whose sake Adam's steps get no stretch."""
    optimizers = replica._updating_optimizers()
    if not any(map(is_normalizing, optimizers)):
        return ""
    unknown = (one for one in optimizers if not (is_normalizing(one) or isinstance(one, SGD)))
    return next((type(one).__name__ for one in unknown), "")


def _is_known(optimizer: Optimizer) -> bool:
    # A subclass may make another step.
    return type(optimizer) in (SGD, Adam, AdamW)


def _of_adam(weights: Tensor, state: Mapping[str, Any], group: _Group) -> Origin:
    if "exp_avg" not in state:
        return Origin()
    first = _like(weights, state["exp_avg"])
    second = _like(weights, state["max_exp_avg_sq" if group["amsgrad"] else "exp_avg_sq"])
    betas = float(group["betas"][0]), float(group["betas"][1])
    steps = state["step"]
    origin = Origin(first, second, group["lr"], group["eps"], 1.0, True, betas, steps)
    if steps.is_cpu or steps.device != weights.device or steps.dtype != torch.float32:
        return origin.corrected(steps.item())
    return origin


def _of_sgd(
    weights: Tensor, gradient: Tensor, state: Mapping[str, Any], group: _Group, decay_rate: float
) -> Origin:
    rate = group["lr"]
    momentum = float(group["momentum"])
    buffer = None
    if momentum and state.get("momentum_buffer") is not None:
        buffer = _like(weights, state["momentum_buffer"])
    c = 1 - decay_rate
    if momentum and not group["nesterov"]:
        return Origin(buffer, a=c * rate, c=c)
    if momentum and _adds_momentum_to_gradient(group, weights.device):
        return Origin(_like(weights, gradient), a=rate)
    # The step has the gradient itself, and with it a multiple of the old weights.
    left = 1 - rate * float(group["weight_decay"])
    if not left:
        return Origin()
    c /= left
    sign = -1 if group["maximize"] else 1
    return Origin(buffer, _like(weights, gradient), c * rate * momentum, c * rate * sign, c)


def _adds_momentum_to_gradient(group: _Group, device: torch.device) -> bool:
    """Return whether Nesterov's step on a GPU overwrites `.grad`, as it does with `foreach`."""
    if not accelerator.is_gpu(device):
        return False
    is_default = group["foreach"] is None and group["fused"] is None
    works_on_copy = group["weight_decay"] or group["maximize"]
    return bool(group["foreach"] or is_default) and not works_on_copy


def _like(weights: Tensor, values: Tensor) -> Tensor:
    """Return `values` with the layout of `weights`, since a pass reads both at the same offsets."""
    values = local(values)
    if values.layout != torch.strided:
        values = values.to_dense()
    values = real(values)
    is_alike = (
        values.stride() == weights.stride()
        and values.shape == weights.shape
        and values.dtype == weights.dtype
        and values.device == weights.device
    )
    if is_alike:
        return values
    return torch.empty_like(weights).copy_(values.detach())
