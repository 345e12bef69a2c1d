"""Analyze the script's device mesh, and run `fully_shard` on a per-host mesh instead.

FSDP always runs on a per-host mesh. If the script's mesh already shards within each host, the
parameters are moved back to that mesh, and the script sees no difference. Otherwise they stay on
the per-host mesh.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from arignote.base.internals import dtensor, spmd, works
from arignote.base.internals import fsdp as internals
from arignote.drop_in.fsdp import hosts, store_agreement
from arignote.drop_in.fsdp.resharding import placements_for
from arignote.drop_in.tracking import collectives

_has_said = False


class Layout:
    """Describes the sharding that the `mesh` and `dp_mesh_dims` arguments of `fully_shard` request.

    Attributes:
        shards: the number of shards that plain FSDP would make.
        workers: the data-parallel world size.
        dimension: the mesh dimension to shard along, or the largest if there are several.
    """

    def __init__(self, mesh: DeviceMesh, named: Any = None) -> None:
        self.mesh = mesh
        self.named = named
        along = [mesh.ndim - 1]
        across = list(range(mesh.ndim - 1))
        if named is not None:
            numbers = {name: number for number, name in enumerate(mesh.mesh_dim_names or ())}
            along = [numbers[name] for name in named.shard_names if name in numbers]
            across = [numbers[name] for name in named.replicate_names if name in numbers]
        self.is_hybrid = bool(across)
        self.shards = math.prod(map(mesh.size, along))
        self.workers = self.shards * math.prod(map(mesh.size, across))
        self.dimension = max(along, key=mesh.size, default=mesh.ndim - 1)

    def is_replicated(self, parameter: Any) -> bool:
        """Return whether `parameter` is replicated on this mesh, as `dp_mesh_dims` requires."""
        if self.named is None or dtensor.mesh_of(parameter) != self.mesh:
            return False
        placed = zip(parameter.placements, self.mesh.shape, strict=True)
        return all(placement.is_replicate() or size == 1 for placement, size in placed)

    def annotations_in(self, modules: Sequence[nn.Module]) -> spmd.Annotations:
        """Return the `spmd_types` annotations of unsharded parameters, if using `dp_mesh_dims`."""
        return {} if self.named is None else spmd.of_whole_parameters(modules)

    def shards_within_hosts(self) -> bool:
        """Return whether the script's mesh already shards across exactly each host's workers."""
        if self.mesh.size(self.dimension) != self.shards or not works("meshes of DTensors"):
            return False
        return hosts.lies_within_hosts(self.mesh, self.dimension)


def shard_on_host(
    fully_shard: Any,
    modules: Sequence[nn.Module],
    layout: Layout,
    own: Any,
    options: dict[str, Any],
) -> Any:
    """Call PyTorch's `fully_shard`, already bound to its module, with the per-host mesh `own`."""
    whole = {
        id(parameter): parameter
        for m in modules
        for parameter in m.parameters()
        if layout.is_replicated(parameter)
    }
    annotated = layout.annotations_in(modules)
    if annotated:
        del options["dp_mesh_dims"]  # It demands annotations or DTensors.
    elif layout.named is not None:
        options["dp_mesh_dims"] = type(layout.named)(shard=own.mesh_dim_names[0])
    before = set(map(id, filter(internals.is_sharded_module, modules)))
    with dtensor.replicated_on(own, whole.values()) as specs, spmd.hidden(annotated):
        returned = fully_shard(mesh=own, **options)
    new = next(
        module
        for module in modules
        if internals.is_sharded_module(module) and id(module) not in before
    )
    state = internals.State(new)
    # The script's inputs are on its own mesh, so the gathered parameters must be there too.
    state.gather_as(specs)
    spmd.restore_when_gathered(state.holders(), annotated, layout.workers)
    if layout.mesh in hosts.kept:
        _patch_torch()
        state.relabel(layout.mesh, functools.partial(hosts.placements_on, layout.mesh))
    return returned


@functools.cache
def _patch_torch() -> None:
    dtensor.keep_operations_along(hosts.kept)
    # These let a script treat a parameter's mesh as the one-dimensional mesh of its host.
    internals.replace_method(DeviceMesh, "get_group", _along_host)
    internals.replace_method(DeviceMesh, "get_local_rank", _along_host)
    internals.replace_method(DTensor, "redistribute", _redistribute)
    internals.replace_factories(_create)


def _along_host(original: Any, mesh: DeviceMesh, mesh_dim: Any = None) -> Any:
    if mesh_dim is None and mesh.ndim > 1 and mesh in hosts.kept:
        mesh_dim = hosts.kept[mesh]
        _mention_dimensions(original.__name__, mesh_dim)
    return original(mesh, mesh_dim)


def _mention_dimensions(call: str, dimension: int) -> None:
    """Warn once that a mesh call without a dimension refers to this host's workers only."""
    global _has_said
    if _has_said:
        return
    _has_said = True
    store_agreement.warn_on_one_worker(
        "dimensions",
        f"{collectives.place_of(call)} does not specify a mesh dimension, so it refers to the "
        "workers on this host. The parameters stay on your 2D (hosts x workers) mesh, "
        "where size() counts all workers and placements has one entry per "
        f"dimension. To refer to this host's workers explicitly, use size({dimension}), "
        f"placements[{dimension}] and {call}({dimension}).",
    )


def _redistribute(
    original: Any, tensor: Any, device_mesh: Any = None, placements: Any = None, **options: Any
) -> Any:
    placements = _completed(device_mesh or dtensor.mesh_of(tensor), placements)
    return original(tensor, device_mesh, placements, **options)


def _create(original: Any, *arguments: Any, **options: Any) -> Any:
    if "placements" in options:
        options["placements"] = _completed(options.get("device_mesh"), options["placements"])
    return original(*arguments, **options)


def _completed(mesh: Any, placements: Any) -> Any:
    is_short = isinstance(placements, list | tuple) and len(placements) == 1 and mesh in hosts.kept
    return placements_for(mesh, placements) if is_short else placements
