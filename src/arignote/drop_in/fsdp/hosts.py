"""Process groups and device meshes for running FSDP within each host and a rule across hosts.

Workers that hold the same shard on different hosts are called *peers*.
"""

from __future__ import annotations

import functools
import uuid
from collections.abc import Sequence
from typing import Any

import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import Replicate

from arignote.base.internals.dtensor import mesh_of
from arignote.base.log import logger
from arignote.comm.base import Communicator
from arignote.comm.rendezvous import dist
from arignote.drop_in.groups import process_group
from arignote.drop_in.tracking import collectives, workers
from arignote.drop_in.tracking.workers import ranks_by_host
from arignote.session.process import at_line, process

meshes: dict[tuple[Any, ...], DeviceMesh] = {}
"""The per-host meshes that are passed to `fully_shard` in place of the script's meshes."""
kept: dict[DeviceMesh, int] = {}
"""The script's meshes that already shard within each host, mapped to their sharding dimension."""
substitutes: dict[DeviceMesh, DeviceMesh] = {}
"""Maps each of the script's other meshes to the per-host mesh that replaces it."""
_groups: dict[tuple[Any, ...], Any] = {}


@functools.cache
def lies_within_hosts(mesh: DeviceMesh, dimension: int) -> bool:
    """Return whether each row of `mesh` along `dimension` holds exactly one host's workers."""
    # The script may be building its model on the meta device.
    with torch.device("cpu"):
        rows = mesh.mesh.movedim(dimension, -1).reshape(-1, mesh.size(dimension)).tolist()
    return sorted(rows) == sorted(ranks_by_host())


class Grid:
    """This worker's global, intra-host and cross-host communicators.

    All ranks must create it together.
    """

    def __init__(self, everyone: Communicator) -> None:
        self.everyone = everyone
        self.host = everyone.split(everyone.neighbors[0])
        self.peers = everyone.split(everyone.local_rank)
        self.token = everyone.allgather_object(uuid.uuid4().hex, "fully_shard")[0]
        """A unique prefix that separates this run's store keys from those of earlier attempts."""
        if self.host.rank > 0:
            # Each peer group has its own rank 0, so avoid logging session messages once per group.
            logger.addFilter(lambda record: not hasattr(record, "of_session"))


@functools.cache
def grid() -> Grid:
    """Return this worker's communicators. All ranks must make the first call together."""
    return Grid(process().groups.workers)


def say(line: str) -> None:
    """Log a warning on rank 0 only."""
    if process().groups.workers.rank == 0:
        logger.warning(line)


def before_collective(name: str) -> str:
    """Report an upcoming collective to the progress tracker, and return its call site."""
    place = at_line(name)
    if collectives.progress is not None:
        collectives.progress.before_collective(place)
    return place


def mesh_for(given: DeviceMesh, dimension: int, *, is_kept: bool) -> DeviceMesh:
    """Return the per-host device mesh to use in place of `given`. All ranks must call this.

    Args:
        is_kept: whether the sharding dimension of `given` already spans exactly this host.
    """
    # A script may destroy its process group, and create another one.
    kind = dist.group.WORLD, given.device_type
    # The script may be building its model on the meta device.
    with torch.device("cpu"):
        _begin(*kind)
        if is_kept:
            kept[given] = dimension
        elif kind not in _groups:
            _groups[kind] = _group_of_host(dist.get_backend(given.get_group(dimension)))
        own = _mesh_of(given.get_group(dimension) if is_kept else _groups[kind], given, dimension)
    if not is_kept:
        substitutes[given] = own
    return own


def host_mesh_of(mesh: DeviceMesh) -> DeviceMesh:
    """Return the per-host submesh of a script's mesh that already shards within each host."""
    return _mesh_of(mesh.get_group(kept[mesh]), mesh, kept[mesh])


def _mesh_of(group: Any, given: DeviceMesh, dimension: int) -> DeviceMesh:
    names = given.mesh_dim_names and (given.mesh_dim_names[dimension],)
    key = group, given.device_type, names
    if key not in meshes:
        collectives.groups_of_fsdp.add(group)
        meshes[key] = DeviceMesh.from_group(group, given.device_type, mesh_dim_names=names)
    return meshes[key]


@functools.cache
def _begin(world: Any, device_type: str) -> None:
    workers.before_wrapper("fully_shard", world, torch.empty(0, device=device_type).device)
    grid()


def _group_of_host(backend: str) -> Any:
    return _new_groups(ranks_by_host(), backend)[grid().peers.rank]


def group_of_peers(backend: str) -> Any:
    """Create a cross-host process group for each local rank, and return this worker's group.

    All ranks must call this.
    """
    group = _new_groups(list(zip(*ranks_by_host(), strict=True)), backend)[grid().host.rank]
    collectives.groups_of_fsdp.add(group)
    return group


def _new_groups(members: Sequence[Sequence[int]], backend: str) -> list[Any]:
    options: dict[str, Any] = {"timeout": process_group.timeout}
    if dist.get_backend() == "gloo" and "nccl" in backend:
        # Torch has given the script's mesh a faster backend than the default one.
        options["backend"] = backend
    return [dist.new_group(list(ranks), **options) for ranks in members]


def placements_on(mesh: DeviceMesh, placement: Any) -> list[Any]:
    """Return placements for `mesh` that use `placement` within hosts and replicate across them."""
    return [placement if number == kept[mesh] else Replicate() for number in range(mesh.ndim)]


def is_ours(tensor: Any) -> bool:
    """Return whether `tensor` is a DTensor on a mesh that Arignote uses to shard within a host."""
    mesh = mesh_of(tensor)
    return mesh in kept or mesh in meshes.values()
