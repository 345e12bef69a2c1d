"""Stop a script from saving weights that it built by concatenating the shards of all workers.

Every host holds all shards, so such a tensor contains each row once per host. We check the shapes
of the saved tensors, and only if the script has accessed shards directly (`shard_access.py`).
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from arignote.base.internals import fsdp as internals
from arignote.drop_in.fsdp import hosts
from arignote.drop_in.fsdp.model import models
from arignote.drop_in.fsdp.shards import Shard
from arignote.drop_in.tracking import collectives
from arignote.drop_in.unsupported import stop

Shape = tuple[int, ...]


@functools.cache
def install() -> None:
    """Patch `torch.save`, safetensors and distributed checkpoints to reject duplicated shards."""
    internals.replace_everywhere("torch", "save", _save)
    internals.replace_everywhere("safetensors.torch", "save_file", _save)
    internals.before_checkpoint(functools.partial(check, call="the checkpoint"))


def _save(original: Any, *arguments: Any, **options: Any) -> Any:
    saved = arguments[0] if arguments else options
    # Skip bare tensors. They have no name, and distributed checkpoints save each tensor this way.
    if not isinstance(saved, torch.Tensor):
        check(saved, original.__name__)
    return original(*arguments, **options)


def check(saved: Any, call: str) -> None:
    """Raise a UserError if a saved tensor has the shape of shards concatenated across hosts."""
    found = list(_shapes_in(saved, ".", set()))
    if not found:
        return
    shards = [shard for model in models for shard in model.shards if shard.is_on_substitute()]
    joined = {shard: _joined_shapes(shard) for shard in shards}
    suspects = set().union(*joined.values())
    others: list[tuple[str, str]] = []
    for path, shape in found:
        named = (
            [shard for shard in shards if f".{shard.name}." in path] if shape in suspects else []
        )
        if not any(shape in _right_shapes(shard) for shard in named):
            for shard in (shard for shard in named if shape in joined[shard]):
                before, _, after = path.rpartition(f".{shard.name}.")
                if (before, after) not in others:
                    if not _is_other_model(dict(found), before, after, shards):
                        _refuse(call, shard, shape)
                    others.append((before, after))
    # Without names, one matching shape could be a coincidence, but a whole model's cannot.
    right = set().union(*map(_right_shapes, shards))
    unexplained = {shape for _, shape in found} - right
    for model in list(models):
        trained = (
            shard for shard in model.shards if shard in joined and shard.parameter().requires_grad
        )
        telling = [shard for shard in trained if joined[shard] - right]
        if len(telling) > 1 and all(joined[shard] & unexplained for shard in telling):
            _refuse(call, telling[0], min(joined[telling[0]] & unexplained))


def _is_other_model(found: dict[str, Shape], before: str, after: str, shards: list[Shard]) -> bool:
    """Return whether the saved keys belong to a different model with the same parameter names.

    Such a model, like a wider teacher, has a tensor that differs along an unsharded dimension.
    """
    fits: dict[str, bool] = {}
    for shard in shards:
        parameter: Any = shard.parameter()
        shape = found.get(f"{before}.{shard.name}.{after}", ())
        if len(shape) == parameter.ndim:
            differing = {axis for axis, size in enumerate(shape) if size != parameter.shape[axis]}
            is_alike = differing <= {parameter.placements[-1].dim}
            fits[shard.name] = is_alike or fits.get(shard.name, False)
    return not all(fits.values())


def _shapes_in(value: Any, path: str, seen: set[int]) -> Iterator[tuple[str, Shape]]:
    """Yield the dot-delimited key path and the shape of each tensor in a nested container."""
    if isinstance(value, torch.Tensor):
        if not value.is_nested:
            yield path, tuple(value.shape)
    elif isinstance(value, Mapping | list | tuple) and id(value) not in seen:
        seen.add(id(value))
        pairs = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, item in pairs:
            yield from _shapes_in(item, f"{path}{key}.", seen)


def _right_shapes(shard: Shard) -> set[Shape]:
    parameter = shard.parameter()
    return {tuple(parameter.shape), tuple(internals.local_tensor(parameter).shape)}


def _joined_shapes(shard: Shard) -> set[Shape]:
    """Return the incorrect shapes that concatenating this shard across hosts could produce."""
    grid = hosts.grid()
    parameter: Any = shard.parameter()
    shape = tuple(parameter.shape)
    dimension = parameter.placements[-1].dim
    padded = -(-shape[dimension] // grid.host.size)
    counts = {grid.everyone.size, *(mesh.size(mesh.ndim - 1) for mesh in hosts.substitutes)}
    lengths = {shape[dimension] * grid.peers.size}
    lengths |= {padded * count for count in counts - {grid.host.size}}
    shapes = {(*shape[:dimension], length, *shape[dimension + 1 :]) for length in lengths}
    return shapes - _right_shapes(shard)


def _refuse(call: str, shard: Shard, shape: Shape) -> None:
    stop(
        f"{collectives.place_of(call)} would save {shard.name} with shape {shape} instead of "
        f"{tuple(shard.parameter().shape)}. The script concatenated shards from several hosts, but "
        "each host already holds a full set of shards. Use full_tensor(), or pass "
        "parameter.device_mesh to from_local() and gather over that mesh's get_group()."
    )
