"""Raise an error if a module is both passed to `arignote.attach` and wrapped in DDP."""

from __future__ import annotations

import gc
import weakref

import torch
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from arignote.base import internals
from arignote.base.errors import UserError
from arignote.session.session import Session

_sessions: weakref.WeakSet[Session] = weakref.WeakSet()
"""The sessions that `attach` has started."""
_UNDER_DDP = (
    "the module is both attached with arignote.attach and wrapped in DistributedDataParallel, "
    "possibly by a framework. DDP would average the gradients at every step regardless of the "
    "rule. Either remove the DDP wrapper, or replace arignote.attach with "
    'dist.init_process_group("arignote").'
)


def refuse_if_wrapped(module: nn.Module) -> None:
    """Raise a UserError if `module` is wrapped in DDP already."""
    found = list(module.modules())
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        # A module has no reference to its wrapper, so search all live objects. Collect garbage
        # first, so that wrappers that the script has dropped are not found.
        gc.collect()
        found += [one for one in gc.get_objects() if issubclass(type(one), DistributedDataParallel)]
    for one in found:
        if isinstance(one, DistributedDataParallel):
            _refuse_if_shared(one, module)


def guard(session: Session) -> None:
    """Make wrapping the session's module in DDP raise an error until the session ends."""
    _sessions.add(session)
    watch = _watch()
    session.attachment.on_close.append(lambda _: watch.remove())


def _refuse_if_shared(wrapped: nn.Module, attached: nn.Module) -> None:
    """Raise a UserError if DDP trains a parameter of an attached module."""
    trained = {id(parameter) for parameter in wrapped.parameters() if parameter.requires_grad}
    if any(id(parameter) in trained for parameter in attached.parameters()):
        raise UserError(_UNDER_DDP)


def _check(parent: nn.Module, name: str, child: nn.Module | None) -> None:
    if isinstance(parent, DistributedDataParallel) and child is not None:
        for session in list(_sessions):
            if not session.is_closed:
                _refuse_if_shared(child, session.module)


# While this hook is installed, torch calls `_check` whenever a submodule is registered, which DDP's
# constructor does.
_watch = internals.Change(lambda: register_module_module_registration_hook(_check).remove).hold
