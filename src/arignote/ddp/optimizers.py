"""A DDP script does not name its optimizers, so we find them, and learn their order."""

from __future__ import annotations

import weakref
from collections import deque
from traceback import walk_stack
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from arignote.base import internals
from arignote.base.internals.ddp import patch_of_optimizers
from arignote.ddp import unused
from arignote.ddp.refusals import SHARDING, is_sharded, refuse

_RECENT_STEPS = 16

created: weakref.WeakKeyDictionary[Optimizer, None] = weakref.WeakKeyDictionary()
"""All optimizers of this process, in the order of their creation."""
reducers: weakref.WeakKeyDictionary[Any, None] = weakref.WeakKeyDictionary()
"""They are offered each optimizer, and told of its steps.

The rules of modules that share an optimizer run in this order, so all workers must have the same.
"""
_has_stepped: weakref.WeakSet[Optimizer] = weakref.WeakSet()


def watch() -> None:
    """See every optimizer that the script creates, and every step."""
    patch_of_optimizers(_offer).hold()
    register_optimizer_step_pre_hook(_before_step)


def parameter_ids(optimizer: Optimizer) -> set[int]:
    """Return the ids of the tensors that `optimizer` updates."""
    return {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}


def _offer(optimizer: Optimizer) -> None:
    created[optimizer] = None
    for group in optimizer.param_groups:
        if any(map(is_sharded, group["params"])):
            refuse(SHARDING)
    for reducer in reducers:
        reducer.offer(optimizer)


@internals.not_compiled
def _before_step(optimizer: Optimizer, *_: object) -> None:
    if torch.compiler.is_compiling():
        return
    if optimizer not in _has_stepped:
        _has_stepped.add(optimizer)
        callers = (frame.f_globals.get("__name__", "") for frame, _ in walk_stack(None))
        if any(name.startswith("deepspeed.runtime") for name in callers):
            refuse("DeepSpeed")
        # It may be a copy, or may have got other parameters since it was created.
        _offer(optimizer)
    unused.note_step()
    for reducer in reducers:
        reducer.note_step_of(optimizer)


class Order:
    """Keeps that optimizer of a module last in `optimizers` which ends a step of the script.

    The rule runs in the step of the last one. A script may step them in any order, and may keep
    one that it no longer uses.
    """

    def __init__(self, optimizers: list[Optimizer]) -> None:
        self._optimizers = optimizers
        self._recent: deque[Optimizer] = deque(maxlen=_RECENT_STEPS)
        """The optimizers that made the last steps."""
        self._since_forward = 0
        """The number of steps since the last forward pass."""
        self._together: list[Optimizer] = []
        """The optimizers that stepped after the same forward pass most recently."""

    def before_forward(self) -> None:
        """Make the optimizer the last one whose step has proved to be the last."""
        count = self._since_forward
        self._since_forward = 0
        if not count:
            return
        self._together = list(self._recent)[-count:]
        last = self._optimizers[-1]
        is_early = last in self._together
        is_idle = last not in self._recent
        if is_early or is_idle:
            self._move_to_end(self._recent[-1])

    def before_step(self, optimizer: Optimizer) -> None:
        """Make `optimizer` the last one, if the script now uses it in place of that."""
        if self._since_forward or optimizer in self._together:
            return
        last = self._optimizers[-1]
        if optimizer is not last and parameter_ids(optimizer) & parameter_ids(last):
            self._move_to_end(optimizer)

    def after_step(self, optimizer: Optimizer) -> None:
        """Note that `optimizer` has made a step."""
        self._since_forward += 1
        self._recent.append(optimizer)

    def _move_to_end(self, optimizer: Optimizer) -> None:
        self._optimizers.remove(optimizer)
        self._optimizers.append(optimizer)
