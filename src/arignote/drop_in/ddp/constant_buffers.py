"""Check cheaply that a module's buffers are unchanged, avoiding per-tensor Python overhead.

Most models have no buffers, or only constant ones such as masks and rotary frequencies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from operator import attrgetter, methodcaller
from typing import Any

import torch
from torch import Tensor, nn

from arignote.base.internals.modules import registered_buffers
from arignote.replica.constants import local_checksum

_TRAITS = attrgetter("shape", "dtype", "device"), methodcaller("stride"), methodcaller("data_ptr")


class StillBuffers:
    """A fingerprint of a module's buffers: their layout, and checksums of the small buffers.

    Args:
        small_bytes: views of the bytes of the small buffers.
        large: the other buffers by name. They are not kept alive, and their bits are not compared.
    """

    def __init__(
        self, module: nn.Module, small_bytes: Iterable[Tensor], large: Mapping[str, Tensor]
    ) -> None:
        keys, buffers = registered_buffers(module)
        self._layout = _layout(keys, buffers)
        positions = {id(buffer): position for position, buffer in enumerate(buffers)}
        self._positions = {name: positions[id(buffer)] for name, buffer in large.items()}
        self._views: dict[torch.device, list[Tensor]] = defaultdict(list)
        for view in small_bytes:
            self._views[view.device].append(view)
        self._checksums = self._checksums_now()

    def large_if_unchanged(self, module: nn.Module) -> dict[str, Any] | None:
        """Return the large buffers by name, or None if the layout or a small buffer changed."""
        keys, buffers = registered_buffers(module)
        if self._layout is None or _layout(keys, buffers) != self._layout:
            return None
        if self._checksums_now() != self._checksums:
            return None
        return {name: buffers[position] for name, position in self._positions.items()}

    def _checksums_now(self) -> list[int]:
        return [local_checksum(torch.cat(views)) for views in self._views.values()]


class BufferNames:
    """Caches a module's buffer names for as long as the buffer layout stays the same."""

    def __init__(self) -> None:
        self._layout: list[Any] | None = None
        self._positions: dict[str, int] = {}

    def find(self, module: nn.Module, walk: Callable[[], dict[str, Tensor]]) -> dict[str, Any]:
        """Return the module's buffers by name, calling `walk` only if the layout has changed."""
        keys, buffers = registered_buffers(module)
        layout = _layout(keys, buffers)
        if layout is not None and layout == self._layout:
            return {name: buffers[position] for name, position in self._positions.items()}
        found = walk()
        positions = {id(buffer): position for position, buffer in enumerate(buffers)}
        if positions.keys() >= set(map(id, found.values())):
            self._layout = layout
            self._positions = {name: positions[id(buffer)] for name, buffer in found.items()}
        return found


def _layout(keys: list[Any], buffers: list[Tensor | None]) -> list[Any] | None:
    """Return the buffers' metadata, or None if any buffer is sparse, nested or lazy."""
    tensors = [buffer for buffer in buffers if buffer is not None]
    try:
        traits = [list(map(trait, tensors)) for trait in _TRAITS]
    except RuntimeError:
        return None
    return [keys, list(map(type, buffers)), traits]
