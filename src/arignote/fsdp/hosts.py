"""The workers as a grid: FSDP runs within a host, and the rule among the peers."""

from __future__ import annotations

import functools
import logging
from pathlib import Path
from typing import Any

import torch
from torch.distributed.device_mesh import DeviceMesh

from arignote.base.log import logger
from arignote.comm.base import Communicator
from arignote.comm.rendezvous import dist
from arignote.ddp import collectives, process_group, workers
from arignote.session.process import at_line, process

meshes: dict[tuple[Any, ...], DeviceMesh] = {}
"""Those of this host, which `fully_shard` has got in place of the script's."""
_groups: dict[tuple[Any, ...], Any] = {}


def ranks_by_host() -> list[list[int]]:
    """Return the ranks of each host, beginning with that of worker 0."""
    found: dict[str, list[int]] = {}
    for peer in process().groups.workers.peers:
        found.setdefault(peer.host, []).append(peer.rank)
    return list(found.values())


class Grid:
    """This worker's communicators; building it is collective."""

    def __init__(self, everyone: Communicator) -> None:
        self.everyone = everyone
        self.host = everyone.split(everyone.neighbors[0])
        self.peers = everyone.split(everyone.local_rank)
        if self.host.rank > 0:
            logger.addFilter(_is_not_from_rule)


@functools.cache
def grid() -> Grid:
    """Return the `Grid`, which exists once `mesh_for` has been called."""
    return Grid(process().groups.workers)


def _is_not_from_rule(record: logging.LogRecord) -> bool:
    """Each group of peers has a first worker, and all of those would say the same."""
    folders = Path(record.pathname).parts[len(Path(__file__).parents[1].parts) :]
    return {"engine", "rules", "session"}.isdisjoint(folders[:1])


def say(line: str) -> None:
    """Print a line on worker 0."""
    if process().groups.workers.rank == 0:
        logger.warning(line)


def before_collective(name: str) -> str:
    """Announce that all workers are about to wait for their peers; return the place."""
    place = at_line(name)
    if collectives.progress is not None:
        collectives.progress.before_collective(place)
    return place


def mesh_for(given: DeviceMesh) -> DeviceMesh:
    """Return the mesh of this host, named like the sharding dimension of `given`; collective."""
    names = given.mesh_dim_names and tuple(given.mesh_dim_names[-1:])
    # A script may destroy its process group, and create another one.
    kind = dist.group.WORLD, given.device_type
    if kind not in _groups:
        # The script may be building its model on the meta device.
        with torch.device("cpu"):
            _groups[kind] = _group_of_host(given)
    if (*kind, names) not in meshes:
        mesh = DeviceMesh.from_group(_groups[kind], given.device_type, mesh_dim_names=names)
        meshes[(*kind, names)] = mesh
    return meshes[(*kind, names)]


def _group_of_host(given: DeviceMesh) -> Any:
    device = torch.empty(0, device=given.device_type).device
    workers.before_wrapper("fully_shard", dist.group.WORLD, device)
    options: dict[str, Any] = {"timeout": process_group.timeout}
    backend = dist.get_backend(given.get_group(given.ndim - 1))
    if dist.get_backend() == "gloo" and "nccl" in backend:
        # Torch has given the script's mesh a faster backend than the default one.
        options["backend"] = backend
    groups = [dist.new_group(ranks, **options) for ranks in ranks_by_host()]
    own = groups[grid().peers.rank]
    collectives.groups_of_fsdp.add(own)
    return own


def is_ours(tensor: Any) -> bool:
    """Return whether `tensor` is a DTensor on a mesh of this host."""
    return getattr(tensor, "device_mesh", None) in meshes.values()
