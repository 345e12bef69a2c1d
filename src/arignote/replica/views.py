"""Map between FSDP's sharded DTensor parameters and plain tensor views of their local shards.

The replica holds the views, while the optimizers hold the DTensors. Other tensors are returned
unchanged.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import repeat
from weakref import WeakValueDictionary

from torch import Tensor, nn

from arignote.base.internals.fsdp import local_tensor, local_tensors

_views: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
"""Maps the id of each sharded parameter to its view, which keeps the parameter alive."""
_SHARDED = "arignote_sharded"
_PLAIN = {Tensor, nn.Parameter, type(None)}


def bind(view: Tensor, sharded: Tensor) -> None:
    """Register `view` as the local view of the FSDP parameter `sharded`."""
    _views.pop(id(optimized(view)), None)
    vars(view)[_SHARDED] = sharded
    _views[id(sharded)] = view


def local(tensor: Tensor) -> Tensor:
    """Return the local shard of a DTensor, using its registered view if there is one."""
    part = local_tensor(tensor)
    return tensor if part is tensor else _views.get(id(tensor), part)


def optimized(tensor: Tensor) -> Tensor:
    """Return the FSDP parameter that a local view belongs to, or else `tensor` itself."""
    return getattr(tensor, _SHARDED, tensor)


def all_optimized(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Map local views to their FSDP parameters, avoiding a Python function call per tensor."""
    return list(map(getattr, tensors, repeat(_SHARDED), tensors))


def local_parts(values: Sequence[Tensor | None]) -> Sequence[Tensor | None]:
    """Replace each DTensor in `values` with its local shard, leaving other values unchanged."""
    for kind in set(map(type, values)) - _PLAIN:
        found = {n: one for n, one in enumerate(values) if one is not None and type(one) is kind}
        wholes = list(found.values())
        if local_tensor(wholes[0]) is not wholes[0]:
            parts = dict(zip(found, local_tensors(wholes), strict=True))
            values = [parts.get(number, one) for number, one in enumerate(values)]
    return values


def gradient_of(tensor: Tensor) -> Tensor | None:
    """Return the local shard of a parameter's gradient, or None if it is missing or empty."""
    gradient = optimized(tensor).grad
    if gradient is None:
        return None
    part = local_tensor(gradient)
    return part if part.numel() else None
