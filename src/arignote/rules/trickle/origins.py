"""Recover an optimizer's update from its state, so that `trickle` need not copy the weights.

With x the weights after the step, the update is d = x - origin. The *origin* is thus the old
weights after weight decay alone. For PyTorch's Adam, AdamW and SGD, it follows from the state:

    origin = x + a first / (sqrt(second) + b)       Adam, with its two moments
    origin = c x + a first + b second               SGD, with its momentum and the gradient

Other optimizers need a copy of the weights, which is `first` in the second formula. A wrong origin
loses no progress: the difference counts as an edit by the script, which is sent but not scaled.

This runs in every step, so it calls no Python function for each tensor. Tensors of the same kind,
which are usually those of a parameter group, share one `_Recipe`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import repeat
from operator import attrgetter
from types import NoneType
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer

from arignote.base import accelerator, internals
from arignote.base.internals import all_materialized
from arignote.replica.base import Replica
from arignote.replica.groups import Groups
from arignote.replica.views import local_parts
from arignote.rules.trickle import weight_decay
from arignote.rules.trickle.layouts import Column, Layouts

_Group = Mapping[str, Any]
_GRADIENT = "the gradient"


class Terms(NamedTuple):
    """The coefficients that reconstruct a tensor's value before the optimizer step.

    They are named as in the module docstring. The defaults describe a tensor that was not updated.
    """

    a: float = 0.0
    b: float = 0.0
    c: float = 1.0
    beta1: float = 0.0
    beta2: float = 0.0
    """If the betas are set, `a` and `b` do not include Adam's bias correction yet."""
    is_adam: bool = False

    def corrected(self, steps: float) -> Terms:
        """Return the coefficients with Adam's bias correction for step number `steps`."""
        # The counter is 0 if a GradScaler has skipped the first step.
        steps = max(steps, 1)
        root = math.sqrt(1 - self.beta2**steps)
        return Terms(self.a * root / (1 - self.beta1**steps), self.b * root, is_adam=True)


class Origins(NamedTuple):
    """The coefficients and optimizer state needed to reconstruct the weights before a step.

    `firsts` and `seconds` have the same strides as the weights.
    """

    terms: npt.NDArray[np.float64]
    """A row of `Terms` for each tensor."""
    firsts: Column
    seconds: Column
    counters: Column
    """Adam's step counters if they are on a GPU, in which case `terms` has no bias correction."""

    @classmethod
    def of_no_step(cls, count: int) -> Origins:
        """Return `Origins` for `count` tensors that the optimizer did not update."""
        return cls(np.tile(np.array(Terms()), (count, 1)), *[[None] * count] * 3)

    def part(self, tensors: slice) -> Origins:
        """Return the entries for a slice of the tensors."""
        terms, firsts, seconds, counters = self
        return Origins(terms[tensors], firsts[tensors], seconds[tensors], counters[tensors])

    def corrected(self) -> Origins:
        """Apply Adam's bias correction where the step counter is on the GPU, with one sync."""
        if set(map(type, self.counters)) <= {NoneType}:
            return self
        counters = {number: one for number, one in enumerate(self.counters) if one is not None}
        terms = self.terms.copy()
        for number, steps in zip(counters, torch.stack([*counters.values()]).tolist(), strict=True):
            terms[number] = Terms(*terms[number].tolist()).corrected(steps)
        return self._replace(terms=terms, counters=[None] * len(terms))


class _Recipe(NamedTuple):
    """The coefficients and optimizer state keys shared by tensors that are updated the same way."""

    terms: Terms = Terms()
    first: str = ""
    second: str = ""


class Finder:
    """Works out each tensor's value before the optimizer step, in the order of `replica.shapes`."""

    def __init__(self, replica: Replica) -> None:
        self.keeps_copies = False
        """Whether to copy the weights even for a known optimizer, after a failed reconstruction."""
        self.decay_rates = np.zeros(sum(map(len, replica.shapes)))
        """The fraction that weight decay takes from each tensor in the current step."""
        self._copies: dict[int, Tensor] = {}

    def before_step(self, replica: Replica, tensors: Sequence[Tensor]) -> None:
        """Record the weight decay rates, and copy weights that cannot be reconstructed later."""
        groups = replica._groups()
        if groups.parameters:
            self.decay_rates = weight_decay.decay_rates(groups)
        copied: Sequence[int] = range(len(tensors))
        # With several optimizers, each may take any number of steps before the rule runs.
        if len(groups.optimizers) == 1 and is_known(groups.optimizers[0]):
            copied = copied if self.keeps_copies else groups.without_group
        if not (copied or self._copies):
            return
        old = self._copies
        self._copies = {n: old[n] if n in old else torch.empty_like(tensors[n]) for n in copied}
        internals.for_each("copy_", list(self._copies.values()), [tensors[n] for n in copied])

    def after_step(self, replica: Replica, tensors: Sequence[Tensor], layouts: Layouts) -> Origins:
        """Return what is needed to reconstruct the old weights, assuming the optimizer stepped."""
        has_gradients = False
        if len(self._copies) < len(tensors):
            groups = replica._groups(is_in_step=True)
            if len(groups.optimizers) > 1:
                groups = Groups(groups.optimizers[:1], groups.parameters)  # Ignore new optimizers.
            has_gradients = isinstance(groups.optimizers[0], SGD)
            terms, firsts, seconds, counters = _from_state(groups, self.decay_rates, layouts)
        else:
            terms, firsts, seconds, counters = Origins.of_no_step(len(tensors))
        if self._copies:
            firsts, seconds, counters = list(firsts), list(seconds), list(counters)
            for number, copy in self._copies.items():
                firsts[number], seconds[number], counters[number] = copy, None, None
            copied = list(self._copies)
            terms[copied] = 0
            terms[copied, 0] = 1 - self.decay_rates[copied]
        # Gradients are not cached: they change each step, and `swap_tensors` rejects weak refs.
        names = ("", "") if has_gradients else ("firsts", "seconds")
        firsts = layouts.fit(tensors, firsts, names[0])
        return Origins(terms, firsts, layouts.fit(tensors, seconds, names[1]), counters)


def is_known(optimizer: Optimizer) -> bool:
    """Return whether this optimizer's update can be recovered from its state alone."""
    # A subclass may use a different update rule.
    return type(optimizer) in (SGD, Adam, AdamW)


def _from_state(groups: Groups, decay_rates: npt.NDArray[Any], layouts: Layouts) -> Origins:
    (optimizer,) = groups.optimizers
    is_sgd = isinstance(optimizer, SGD)
    # Looking a tensor up in the state would call `Tensor.__hash__`, which is written in Python.
    by_id = dict(zip(map(id, optimizer.state), optimizer.state.values(), strict=True))
    states = map(by_id.get, map(id, groups.parameters), repeat({}))
    wholes = list(map(attrgetter("grad"), groups.parameters))
    gradients = local_parts(wholes)
    if gradients is not wholes:
        gradients = [None if one is None or not one.numel() else one for one in gradients]
    if is_sgd:
        gradients = all_materialized(gradients)
    on_cpu = torch.device("cpu")
    recipes = [_Recipe()]
    numbers: dict[object, int] = {}  # The index in `recipes` for each kind of tensor.
    chosen, firsts, seconds, counters = [], [], [], []
    columns = groups.numbers, states, gradients, decay_rates.tolist(), layouts.devices
    for group, state, gradient, decay_rate, device in zip(*columns, strict=True):
        counter = None
        number = 0
        has_moved = group < len(groups.groups) and gradient is not None
        if has_moved and is_sgd:
            has_buffer = state.get("momentum_buffer") is not None
            kind: object = group, has_buffer, decay_rate, device
            if not (number := numbers.get(kind, 0)):
                number = numbers[kind] = len(recipes)
                recipes.append(_of_sgd(groups.groups[group], has_buffer, decay_rate, device))
        elif has_moved and "exp_avg" in state:
            steps = state["step"]
            # The kernel reads a counter on its GPU, so that the host need not wait for it.
            if device != on_cpu and steps.device == device and steps.dtype == torch.float32:
                counter, steps = steps, None
            else:
                steps = steps.item()
            if not (number := numbers.get((group, steps), 0)):
                number = numbers[group, steps] = len(recipes)
                recipes.append(_of_adam(groups.groups[group], steps))
        _, first, second = recipes[number]
        chosen.append(number)
        firsts.append(gradient if first is _GRADIENT else state.get(first))
        seconds.append(gradient if second is _GRADIENT else state.get(second))
        counters.append(counter)
    terms = np.array(list(map(attrgetter("terms"), recipes)), np.float64)[chosen]
    parts = local_parts(firsts + seconds)
    return Origins(terms, parts[: len(firsts)], parts[len(firsts) :], counters)


def _of_adam(group: _Group, steps: float | None) -> _Recipe:
    beta1, beta2 = map(float, group["betas"])
    terms = Terms(float(group["lr"]), group["eps"], 1.0, beta1, beta2, True)
    if steps is not None:
        terms = terms.corrected(steps)
    return _Recipe(terms, "exp_avg", "max_exp_avg_sq" if group["amsgrad"] else "exp_avg_sq")


def _of_sgd(group: _Group, has_buffer: bool, decay_rate: float, device: torch.device) -> _Recipe:
    rate = float(group["lr"])
    momentum = float(group["momentum"])
    buffer = "momentum_buffer" if momentum and has_buffer else ""
    c = 1 - decay_rate
    if momentum and not group["nesterov"]:
        return _Recipe(Terms(a=c * rate, c=c), buffer)
    if momentum and _adds_momentum_to_gradient(group, device):
        return _Recipe(Terms(a=rate), _GRADIENT)
    # The update uses the raw gradient, plus weight decay proportional to the old weights.
    left = 1 - rate * float(group["weight_decay"])
    if not left:
        return _Recipe()
    c /= left
    sign = -1 if group["maximize"] else 1
    return _Recipe(Terms(c * rate * momentum, c * rate * sign, c), buffer, _GRADIENT)


def _adds_momentum_to_gradient(group: _Group, device: torch.device) -> bool:
    """Return whether SGD with Nesterov momentum overwrites `.grad`, as `foreach` does on a GPU."""
    if not accelerator.is_gpu(device):
        return False
    is_default = group["foreach"] is None and group["fused"] is None
    works_on_copy = group["weight_decay"] or group["maximize"]
    return bool(group["foreach"] or is_default) and not works_on_copy
