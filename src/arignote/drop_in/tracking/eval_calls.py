"""Tell listeners when the script puts a module into evaluation mode."""

from __future__ import annotations

import threading
from collections.abc import Callable, Set
from functools import partial

from torch import nn

from arignote.base.internals import Holder, is_in_backward
from arignote.base.internals.modules import patch_of_eval

Listener = Callable[[nn.Module], None]
_listeners: list[Listener] = []


def listen(listener: Listener) -> Holder:
    """Call `listener(module)` before each `module.eval()` or `module.train(False)` of the script.

    Only the outermost call is reported, and only in the main thread and outside backward passes.
    Call `remove` on the result to stop listening.
    """
    _listeners.append(listener)
    return Holder(partial(_listeners.remove, listener), _patch.hold().remove)


def trained_share(module: nn.Module, trained: Set[int]) -> float:
    """Return the fraction of the parameters with the ids `trained` that belong to `module`.

    It is 1 for the trained model and for its wrappers, and 0 for a copy such as an EMA model.
    """
    return len(trained & set(map(id, module.parameters()))) / max(len(trained), 1)


def _tell(module: nn.Module) -> None:
    if threading.current_thread() is threading.main_thread() and not is_in_backward():
        for listener in list(_listeners):
            listener(module)


_patch = patch_of_eval(_tell)
