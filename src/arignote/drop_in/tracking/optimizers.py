"""Discover the optimizers that a DDP script creates, and observe their steps."""

from __future__ import annotations

import weakref
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Protocol

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from arignote.base import internals
from arignote.base.internals.ddp import patch_of_optimizers
from arignote.base.internals.fsdp import is_creating_state
from arignote.drop_in.checks import unused_rule
from arignote.drop_in.checks.own_exchange import own_exchange
from arignote.drop_in.frameworks import trainer
from arignote.drop_in.unsupported import (
    OTHER_SHARDING,
    is_sharded,
    refuse,
    sharding,
)
from arignote.session.record import of_process

if TYPE_CHECKING:
    from arignote.drop_in.tracking.optimizer_order import Optimizers
    from arignote.session.session import Session


class Wrapped(Protocol):
    """The interface of the object that tracks one module's training (`Steps` in `ddp/steps.py`)."""

    session: Session
    optimizers: Optimizers

    def after_backward(self) -> None:
        """Handle the end of one of the script's backward passes."""


created: weakref.WeakKeyDictionary[Optimizer, None] = weakref.WeakKeyDictionary()
"""All optimizers of this process, in the order of their creation."""
reducers: weakref.WeakKeyDictionary[Any, None] = weakref.WeakKeyDictionary()
"""The reducers that are offered each optimizer and notified of its steps.

Modules that share an optimizer run their rules in this order, so it must match on all workers.
"""
_has_stepped: weakref.WeakSet[Optimizer] = weakref.WeakSet()


def watch() -> None:
    """Install hooks that observe every optimizer that the script creates, and every step."""
    patch_of_optimizers(_offer).hold()
    register_optimizer_step_pre_hook(_before_step)


def open_steps() -> list[Wrapped]:
    """Return the step trackers of all wrappers with an open session, in registration order."""
    return list(filter(None, map(attrgetter("steps"), reducers)))


def _offer(optimizer: Optimizer) -> None:
    created[optimizer] = None
    for group in optimizer.param_groups:
        if any(map(sharding.is_foreign, group["params"])):
            refuse(*sharding.obstacle or OTHER_SHARDING)
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    if sharding.hosts_differ and any(
        is_sharded(parameter) and parameter.requires_grad for parameter in parameters
    ):
        # A Trainer may have been given an already sharded model. Adapters that it does not shard
        # are not synchronized by the rule.
        trainer.count_tokens_alone()
    for steps in open_steps():
        steps.optimizers.offer(optimizer)


@internals.not_compiled
def _before_step(optimizer: Optimizer, *_: object) -> None:
    if torch.compiler.is_compiling() or (sharding.meshes and is_creating_state(optimizer)):
        return
    if optimizer not in _has_stepped:
        _has_stepped.add(optimizer)
        # The optimizer may be a copy, or may have gained parameters since it was created.
        _offer(optimizer)
        if any(
            is_sharded(parameter)
            for group in optimizer.param_groups
            for parameter in group["params"]
        ):
            unused_rule.note_training()  # On one host, FSDP has no session that would say so.
    if not of_process.is_taken_over:
        own_exchange.before_step(optimizer)
    unused_rule.note_step()
    for steps in open_steps():
        steps.optimizers.note_step_of(optimizer)
