"""Under FSDP, a replica has plain views of the shards, and the optimizers have the DTensors.

These functions lead from one to the other. They return any other tensor as it is.
"""

from __future__ import annotations

from weakref import WeakValueDictionary

from torch import Tensor

from arignote.base.internals.fsdp import local_tensor

_views: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
"""By the id of the sharded parameter, which its view keeps alive."""
_SHARDED = "arignote_sharded"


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


def gradient_of(tensor: Tensor) -> Tensor | None:
    """Return this worker's part of the gradient of a parameter or its view, unless it is empty."""
    gradient = optimized(tensor).grad
    if gradient is None:
        return None
    part = local_tensor(gradient)
    return part if part.numel() else None
