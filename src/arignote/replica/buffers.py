"""Look up, resize and load the buffers of a PyTorch module by name.

A module may reassign its buffers, resize them, or register them in any order. So we look them up
whenever we need them, and never turn them into views of a flat vector.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import torch
from torch import nn

from arignote.base.internals import is_persistent, is_wrapper, own_buffers, require
from arignote.replica.base import by_dtype, overwrite


def _registered(module: nn.Module) -> Iterator[tuple[str, nn.Module, str]]:
    """Yield (full name, owning module, attribute name) for every buffer, including None buffers."""
    require("the buffers of modules", "synchronizing buffers across workers")
    for prefix, owner in module.named_modules():
        for key, _ in own_buffers(owner).items():
            name = f"{prefix}.{key}" if prefix else key
            yield name, owner, key


def buffers_of(module: nn.Module, *, persistent: bool | None = None) -> dict[str, torch.Tensor]:
    """Return the dense buffers, sorted by name. A shared buffer appears under its first name.

    Args:
        persistent: True for only the buffers in the state dict, False for only the others.
    """
    found = {}
    for name, owner, key in _registered(module):
        buffer = own_buffers(owner)[key]
        if buffer is None or buffer.layout != torch.strided:
            continue
        if persistent is None or persistent == is_persistent(owner, key):
            found[name] = buffer
    # In reverse order, the first name of a shared buffer overwrites its other names.
    first = {id(found[name]): name for name in sorted(found, reverse=True)}
    return {name: found[name] for name in sorted(first.values())}


def is_averaged(buffer: torch.Tensor) -> bool:
    """Return whether `buffer` is averaged across workers: a plain float or complex tensor."""
    return (buffer.is_floating_point() or buffer.is_complex()) and not is_wrapper(buffer)


def fit_buffers(module: nn.Module, saved: Mapping[str, torch.Tensor]) -> None:
    """Give each buffer the shape that it has in `saved`, since training may have resized it."""
    for name, owner, key in _registered(module):
        buffer = own_buffers(owner)[key]
        if name in saved and (buffer is None or buffer.shape != saved[name].shape):
            device = next(module.parameters()).device if buffer is None else buffer.device
            own_buffers(owner)[key] = saved[name].to(device, copy=True)


def load_buffers(module: nn.Module, saved: Mapping[str, torch.Tensor]) -> None:
    """Copy the tensors in `saved` into the module's buffers of the same name."""
    fit_buffers(module, saved)
    for name, owner, key in _registered(module):
        if name in saved and (buffer := own_buffers(owner)[key]) is not None:
            overwrite(buffer, saved[name])


def empty_buffers(module: nn.Module) -> dict[str, tuple[nn.Module, str]]:
    """Map the name of each buffer that is None to its owning module and attribute name."""
    found = _registered(module)
    return {name: (owner, key) for name, owner, key in found if own_buffers(owner)[key] is None}


def from_vectors(module: nn.Module, saved: Sequence[torch.Tensor]) -> dict[str, torch.Tensor]:
    """Convert the flat buffer vectors of a legacy checkpoint (format 1 or 2) to named buffers.

    These formats store one vector for each float dtype, followed by each of the other buffers.
    """
    names = {id(buffer): name for name, buffer in module.named_buffers()}
    floats = by_dtype(b for b in module.buffers() if b.is_floating_point() and b.numel())
    others = [[b] for b in module.buffers() if not (b.is_floating_point() and b.numel())]
    loaded = {}
    for group, vector in zip([*floats, *others], saved, strict=True):
        parts = torch.split(vector.flatten(), [buffer.numel() for buffer in group])
        for buffer, part in zip(group, parts, strict=True):
            loaded[names[id(buffer)]] = part.view(buffer.shape)
    return loaded
