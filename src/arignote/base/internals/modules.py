"""Fast access to the buffers of a module tree, and a patch that reports `eval()` calls."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from itertools import chain
from operator import attrgetter, methodcaller
from typing import Any

import torch

from arignote.base.internals.patches import Patch

# TorchScript modules do not use real dicts, but their containers have these two methods.
_KEYS = methodcaller("keys")
_VALUES = methodcaller("values")


def registered_buffers(module: torch.nn.Module) -> tuple[list[Any], list[torch.Tensor | None]]:
    """Return the names of all buffers and submodules in `module`, and the buffers themselves.

    Callers compare the names to detect changes to the module's structure.
    """
    keys: list[Any] = []
    buffers: list[torch.Tensor | None] = []
    seen = {id(None), id(module)}
    level = [module]
    while level:
        buffer_tables = list(map(attrgetter("_buffers"), level))
        child_tables = list(map(attrgetter("_modules"), level))
        keys += map(tuple, map(_KEYS, buffer_tables + child_tables))
        buffers += chain.from_iterable(map(_VALUES, buffer_tables))
        children = list(chain.from_iterable(map(_VALUES, child_tables)))
        by_id = dict(zip(map(id, children), children, strict=True))
        level = [by_id[number] for number in by_id if number not in seen]
        seen.update(by_id)
    return keys, buffers


def patch_of_eval(before: Callable[[torch.nn.Module], None]) -> Patch:
    """Return a patch that calls `before(module)` ahead of `module.eval()` or `module.train(False)`.

    The calls that a module makes for its submodules are not reported. The patch is on the class,
    because a deep copy or a pickle of a module would inherit a hook on the instance.
    """
    nesting = threading.local()

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def train(self: torch.nn.Module, mode: bool = True) -> Any:
            if mode or torch.compiler.is_compiling() or getattr(nesting, "is_inside", False):
                return original(self, mode)
            nesting.is_inside = True
            try:
                before(self)
                return original(self, mode)
            finally:
                nesting.is_inside = False

        return train

    return Patch(lambda: torch.nn.Module, "train", wrap)
