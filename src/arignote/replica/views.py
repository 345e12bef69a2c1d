"""Under FSDP, a replica has plain views of the shards, and the optimizers have the DTensors.

These functions lead from one to the other. They return any other tensor as it is.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import repeat
from weakref import WeakValueDictionary

from torch import Tensor, nn

from arignote.base.internals.fsdp import local_tensor, local_tensors

_views: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
"""By the id of the sharded parameter, which its view keeps alive."""
_SHARDED = "arignote_sharded"
_PLAIN = {Tensor, nn.Parameter, type(None)}


def bind(view: Tensor, sharded: Tensor) -> None:
    """Let `view` stand for this parameter from now on."""
    _views.pop(id(optimized(view)), None)
    vars(view)[_SHARDED] = sharded
    _views[id(sharded)] = view


def local(tensor: Tensor) -> Tensor:
    """Return the view of a sharded parameter, or this worker's part of another DTensor."""
    part = local_tensor(tensor)
    return tensor if part is tensor else _views.get(id(tensor), part)


def optimized(tensor: Tensor) -> Tensor:
    """Return the parameter by which the optimizers know a tensor of the replica."""
    return getattr(tensor, _SHARDED, tensor)


def all_optimized(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return `optimized` of each tensor, without a call in Python for each."""
    return list(map(getattr, tensors, repeat(_SHARDED), tensors))


def local_parts(values: Sequence[Tensor | None]) -> Sequence[Tensor | None]:
    """Return this worker's part of each gradient or state, without a call in Python for each."""
    for kind in set(map(type, values)) - _PLAIN:
        found = {n: one for n, one in enumerate(values) if one is not None and type(one) is kind}
        wholes = list(found.values())
        if local_tensor(wholes[0]) is not wholes[0]:
            parts = dict(zip(found, local_tensors(wholes), strict=True))
            values = [parts.get(number, one) for number, one in enumerate(values)]
    return values


def gradient_of(tensor: Tensor) -> Tensor | None:
    """Return this worker's part of the gradient of a parameter or its view, unless it is empty."""
    gradient = optimized(tensor).grad
    if gradient is None:
        return None
    part = local_tensor(gradient)
    return part if part.numel() else None
