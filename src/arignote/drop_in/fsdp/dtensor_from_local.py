"""Make `DTensor.from_local` work when a script wraps a per-host shard with its own global mesh.

A script may also wrap a batch, or tensors that it split for its own mesh. We therefore use the
per-host mesh only if the full shape is known and matches only that mesh. If the result is still
wrong, `saving.py` keeps it out of checkpoints.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from arignote.base.internals.fsdp import replace_from_local
from arignote.drop_in.fsdp import hosts, store_agreement
from arignote.drop_in.fsdp.resharding import placements_for
from arignote.drop_in.fsdp.shard_access import shard_access
from arignote.drop_in.tracking import collectives
from arignote.drop_in.unsupported import stop

_ANSWER_SECONDS = 30.0
"""The estimated time to wait for another worker whose local tensor reveals the layout."""

_shapes: set[tuple[int, ...]] = set()
"""The full shapes of the sharded parameters."""
_owners: dict[int, tuple[Any, set[tuple[int, ...]]]] = {}
"""Maps the id of each FSDP placement to that placement and the shapes of its parameters."""
_compared: set[str] = set()


def follow(parameters: Iterable[Any]) -> None:
    """Register parameters so that `DTensor.from_local` can recognize their shards."""
    for parameter in parameters:
        placement = parameter.placements[-1]
        _shapes.add(tuple(parameter.shape))
        _owners.setdefault(id(placement), (placement, set()))[1].add(tuple(parameter.shape))


def install() -> None:
    """Permanently patch `DTensor.from_local`."""
    replace_from_local(_from_local)


def _from_local(
    original: Any,
    local_tensor: Tensor,
    device_mesh: Any = None,
    placements: Any = None,
    **options: Any,
) -> Any:
    if device_mesh is None or placements is None:
        return original(local_tensor, device_mesh, placements, **options)
    placements = list(placements)
    if len(placements) != device_mesh.ndim:
        placements = placements_for(device_mesh, placements)
        if options.get("grad_placements"):
            options["grad_placements"] = placements_for(device_mesh, options["grad_placements"])
    if torch.compiler.is_compiling() or not _shapes:
        return original(local_tensor, device_mesh, placements, **options)
    # Leave torch's own calls alone. They are correct, and some run in backward or another thread.
    is_own = not str(sys._getframe(2).f_globals.get("__name__")).startswith("torch.")
    if is_own and _is_shard_of_host(local_tensor, device_mesh, placements, options):
        device_mesh = hosts.substitutes.get(device_mesh) or list(hosts.substitutes.values())[-1]
        placements = [placement for placement in placements if placement.is_shard()]
        if options.get("grad_placements"):
            options["grad_placements"] = options["grad_placements"][-1:]
    return original(local_tensor, device_mesh, placements, **options)


def _is_shard_of_host(
    piece: Tensor, mesh: Any, placements: Sequence[Any], options: dict[str, Any]
) -> bool:
    """Return whether `piece` is a shard of a parameter that Arignote sharded within the host.

    All workers get the same result, or one of them raises an error.
    """
    grid = hosts.grid()
    shape = options.get("shape")
    along = [number for number, placement in enumerate(placements) if not placement.is_replicate()]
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
        # The pieces have the same sizes on both meshes, but may lie on other workers.
        whole = tuple(shape or whole)
        is_suspect = shard_access.has_happened and whole in _shapes and not options.get("run_check")
        if is_suspect and not hosts.lies_within_hosts(mesh, along[0]):
            _compare_replicas(piece, whole, mesh.get_local_rank(along[0]))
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
    # With very few rows, some workers' shards have the same length in both layouts.
    return _agree_on_layout(
        (tuple(shape), dimension, parts, id(placement) in _owners),
        fits_host=length == on_host[grid.host.rank],
        fits_mesh=length == on_mesh[mesh.get_local_rank(along[0])],
    )


def _agree_on_layout(kind: Any, *, fits_host: bool, fits_mesh: bool) -> bool:
    """Agree with the other workers on whether this `from_local` call wraps per-host shards."""
    question = f"{collectives.place_of('from_local')} {kind}"
    if fits_host == fits_mesh:
        seconds = _ANSWER_SECONDS if shard_access.has_happened else 0.0
        return store_agreement.first_answer(question, "mesh", after_seconds=seconds) == "host"
    answer = "host" if fits_host else "mesh"
    if store_agreement.first_answer(question, answer) != answer:
        _refuse()
    return fits_host


def _compare_replicas(piece: Tensor, shape: tuple[int, ...], position: int) -> None:
    """Stop with an error if workers that the mesh treats as replicas pass different tensors."""
    host = hosts.grid().peers.rank
    question = f"{collectives.place_of('from_local')} {shape} {host} {position}"
    if question in _compared or piece.is_meta or not piece.numel():
        return
    values = piece.detach().flatten()
    # A constant tensor fits both layouts, and says nothing about later calls from this line.
    if (values != values[0]).any():
        _compared.add(question)
        answer = str(zlib.crc32(values.contiguous().view(torch.uint8).cpu().numpy().data))
        if store_agreement.first_answer(question, answer) != answer:
            _refuse()


def _lengths(total: int, parts: int) -> list[int]:
    """Return the chunk sizes that `torch.chunk` produces, padded with zeros to `parts` entries."""
    longest = -(-total // parts)
    return [max(0, min(longest, total - number * longest)) for number in range(parts)]


def _refuse() -> None:
    stop(
        f"{collectives.place_of('from_local')} received a tensor that looks like a parameter "
        "shard, but Arignote shards parameters within each host and cannot tell which device mesh "
        "the tensor was split for. If it is a parameter shard, pass parameter.device_mesh as the "
        "mesh. Otherwise, use distribute_tensor()."
    )
