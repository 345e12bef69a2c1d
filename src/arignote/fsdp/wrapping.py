"""Let `DTensor.from_local` on the script's mesh make the right tensor from a host's shards.

A script may also wrap pieces that it has cut for its own mesh, or a batch. So a piece moves to the
host's mesh only if the shape of the whole is known, and fits nothing else. If that leaves a wrong
tensor, `saving.py` keeps it out of checkpoints.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from arignote.base.internals.fsdp import replace_from_local
from arignote.ddp import collectives
from arignote.ddp.refusals import stop
from arignote.fsdp import hosts
from arignote.fsdp.own_use import own_use
from arignote.fsdp.resharding import placements_for

_shapes: set[tuple[int, ...]] = set()
"""Those of the parameters."""
_owners: dict[int, tuple[Any, set[tuple[int, ...]]]] = {}
"""By its id, a placement that FSDP has made, and the shapes of the parameters that have it."""


def follow(parameters: Iterable[Any]) -> None:
    """Recognize the shards of these parameters from now on."""
    _install()
    for parameter in parameters:
        placement = parameter.placements[-1]
        _shapes.add(tuple(parameter.shape))
        _owners.setdefault(id(placement), (placement, set()))[1].add(tuple(parameter.shape))


@functools.cache
def _install() -> None:
    replace_from_local(_from_local)


def _from_local(
    original: Any,
    local_tensor: Tensor,
    device_mesh: Any = None,
    placements: Any = None,
    **options: Any,
) -> Any:
    if torch.compiler.is_compiling() or device_mesh is None or placements is None:
        return original(local_tensor, device_mesh, placements, **options)
    placements = placements_for(device_mesh, placements)
    # Torch's own calls are right, and some of them are in backward or in another thread.
    is_own = not str(sys._getframe(2).f_globals.get("__name__")).startswith("torch.")
    if is_own and _is_shard_of_host(local_tensor, device_mesh, placements, options.get("shape")):
        device_mesh = hosts.substitutes.get(device_mesh) or list(hosts.substitutes.values())[-1]
        placements = [one for one in placements if one.is_shard()]
        if options.get("grad_placements"):
            options["grad_placements"] = options["grad_placements"][-1:]
    return original(local_tensor, device_mesh, placements, **options)


def _is_shard_of_host(piece: Tensor, mesh: Any, placements: Sequence[Any], shape: Any) -> bool:
    """All workers get the same answer; that may take a collective."""
    grid = hosts.grid()
    along = [number for number, one in enumerate(placements) if not one.is_replicate()]
    if mesh in hosts.kept or mesh.size() != grid.everyone.size or len(along) != 1:
        return False
    placement = placements[along[0]]
    if not (placement.is_shard() and -piece.ndim <= placement.dim < piece.ndim):
        return False
    dimension: int = placement.dim % piece.ndim
    length = piece.shape[dimension]
    parts = mesh.size(along[0])
    whole = (*piece.shape[:dimension], length * grid.host.size, *piece.shape[dimension + 1 :])
    if parts == grid.host.size:
        # The pieces have the same sizes on both meshes, but lie on other workers.
        if own_use.has_happened and tuple(shape or whole) in _shapes:
            _refuse()
        return False
    if not shape:
        # The script has taken the placements from the parameter whose shard this looks like.
        return whole in _owners.get(id(placement), (None, ()))[1]
    on_host = _lengths(shape[dimension], grid.host.size)
    on_mesh = _lengths(shape[dimension], parts)
    if set(on_host).isdisjoint(on_mesh):
        return length == on_host[grid.host.rank]
    if tuple(shape) not in _shapes:
        return False
    # With so few rows, some workers have equally long pieces in both layouts.
    fits_mesh = length == on_mesh[mesh.get_local_rank(along[0])]
    return not all(grid.everyone.allgather_object(fits_mesh, hosts.before_collective("from_local")))


def _lengths(total: int, parts: int) -> list[int]:
    """Return those of the pieces of `torch.chunk`, with the empty ones."""
    longest = -(-total // parts)
    return [max(0, min(longest, total - number * longest)) for number in range(parts)]


def _refuse() -> None:
    stop(
        f"{collectives.place_of('from_local')} gets a piece of a parameter's shape, and it is not "
        "clear for which mesh that was cut, since here the shards lie within each host: give it "
        "parameter.device_mesh for a parameter's shard, or else use distribute_tensor"
    )
