"""Fast access to the buffers of a module tree, without a Python call per submodule."""

from __future__ import annotations

from itertools import chain
from operator import attrgetter, methodcaller
from typing import Any

import torch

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
