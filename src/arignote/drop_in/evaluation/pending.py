"""Track whether a forward pass with gradients may still get its backward pass.

The weights must not change between the two passes. But a script may also drop the result of a
forward pass, for example to skip a batch. So the autograd nodes of the outputs hold a marker, which
is freed together with them.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from dataclasses import is_dataclass
from typing import Any

from torch import Tensor

from arignote.base.internals.autograd import nodes_of_output

_MOST_DEPTH = 6


class _Marker:
    """Lives as long as the autograd graph of one forward pass."""


class PendingPasses:
    """The forward passes of one model since its last backward pass or step. True if any is left."""

    def __init__(self) -> None:
        self._unmarked = 0
        """The passes that are still running, or whose outputs do not reveal their graph."""
        self._markers: list[weakref.ref[_Marker]] = []

    def __bool__(self) -> bool:
        return bool(self._unmarked or any(marker() for marker in self._markers))

    def begin(self) -> None:
        """Record the start of a forward pass with gradients."""
        self._unmarked += 1

    def end(self, outputs: Any) -> None:
        """Record the outputs of that forward pass."""
        if self._unmarked and (nodes := _nodes_of(outputs)):
            marker = _Marker()
            for node in nodes:
                node.metadata[_Marker] = marker
            self._unmarked -= 1
            self._markers = [*filter(weakref.ref.__call__, self._markers), weakref.ref(marker)]

    def clear(self) -> None:
        """Forget all forward passes, because a backward pass or a step has begun."""
        self._unmarked = 0
        self._markers.clear()


def _nodes_of(outputs: Any) -> list[Any]:
    nodes: list[Any] = []
    level = [outputs]
    for _ in range(_MOST_DEPTH):
        values, level = level, []
        for value in values:
            if isinstance(value, Tensor):
                nodes += nodes_of_output(value)
            elif isinstance(value, list | tuple):
                level += value
            elif isinstance(value, Mapping):
                level += value.values()
            elif is_dataclass(value):
                level += getattr(value, "__dict__", {}).values()
    return nodes
