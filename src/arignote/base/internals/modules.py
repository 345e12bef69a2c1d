"""Read the tables of a whole tree of modules, without a call in Python for each module."""

from __future__ import annotations

from itertools import chain
from operator import attrgetter, methodcaller
from typing import Any

import torch

# A scripted module has tables that are no dicts, but they have these two methods.
_KEYS = methodcaller("keys")
_VALUES = methodcaller("values")


def registered_buffers(module: torch.nn.Module) -> tuple[list[Any], list[torch.Tensor | None]]:
    """Return a list that changes with the name of any buffer, and the entries of all tables."""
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
