"""Refuse a DistributedDataParallel that is put around an attached module."""

from __future__ import annotations

import weakref
from typing import Any

from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from arignote.base import internals
from arignote.base.errors import UserError

replicas: weakref.WeakSet[Any] = weakref.WeakSet()
"""Those whose modules are attached."""
_UNDER_DDP = (
    "the module is both attached and wrapped in DistributedDataParallel, perhaps by a framework, "
    "which would average its gradients in every step whatever the rule: either remove the wrapper, "
    'or replace arignote.attach by dist.init_process_group("arignote")'
)


def refuse_if_shared(wrapped: nn.Module, attached: nn.Module) -> None:
    """Raise a UserError if DDP trains a parameter of an attached module."""
    trained = {id(parameter) for parameter in wrapped.parameters() if parameter.requires_grad}
    if any(id(parameter) in trained for parameter in attached.parameters()):
        raise UserError(_UNDER_DDP)


def _check(parent: nn.Module, name: str, child: nn.Module | None) -> None:
    if isinstance(parent, DistributedDataParallel) and child is not None:
        for replica in list(replicas):
            refuse_if_shared(child, replica.module)


watch = internals.Change(lambda: register_module_module_registration_hook(_check).remove).hold
"""Check each new wrapper, until `remove` is called on the result."""
