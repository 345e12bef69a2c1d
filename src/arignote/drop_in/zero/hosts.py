"""Process groups for DeepSpeed: one within each host, and one across hosts for each partition."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any
from weakref import WeakSet

import torch.distributed as dist

from arignote.base.errors import UserError
from arignote.drop_in.groups import process_group
from arignote.drop_in.tracking import collectives
from arignote.drop_in.tracking.workers import ranks_by_host
from arignote.session.process import process
from arignote.session.record import of_process

_grids: dict[Any, Grid] = {}
"""Keyed by the default process group, because a script may destroy and recreate it."""
trained_engines: WeakSet[Any] = WeakSet()
"""The engines that have made a step, and that the script has not replaced."""


def is_multi_host() -> bool:
    """Return whether the default process group contains all workers and spans multiple hosts."""
    has_joined = dist.is_initialized() and of_process.rank is not None
    workers = process().groups.workers if has_joined else None
    return workers is not None and workers.host_count > 1 and workers.size == dist.get_world_size()


def sizes() -> list[int]:
    """Return the number of workers on each host."""
    return list(map(len, ranks_by_host()))


class Grid:
    """This worker's intra-host and cross-host process groups. All ranks must create it together.

    Attributes:
        ranks: the ranks on each host, starting with rank 0's host.
        peers: the cross-host group, or None if the hosts have different numbers of workers.
    """

    def __init__(self) -> None:
        self.ranks = ranks_by_host()
        self.own = next(ranks for ranks in self.ranks if dist.get_rank() in ranks)
        self.host = _own_group(self.ranks)
        self.peers: Any = None
        if len(set(sizes())) == 1:
            self.peers = _own_group(list(zip(*self.ranks, strict=True)))
        collectives.groups_of_fsdp.add(self.host)


def _own_group(members: Sequence[Sequence[int]]) -> Any:
    groups = {tuple(ranks): dist.new_group(list(ranks), process_group.timeout) for ranks in members}
    return next(group for ranks, group in groups.items() if dist.get_rank() in ranks)


def grid() -> Grid:
    """Return this worker's process groups. All ranks must make the first call together."""
    if dist.group.WORLD not in _grids:
        _grids[dist.group.WORLD] = Grid()
    return _grids[dist.group.WORLD]


def has_grid() -> bool:
    """Return whether the per-host process groups have already been created."""
    return dist.group.WORLD in _grids


def is_replaced(engine: Any, module: Any) -> bool:
    """Return whether `engine` is None, or shares trainable parameters with the given module."""
    ids = {id(parameter) for parameter in module.parameters() if parameter.requires_grad}
    return engine is None or not ids.isdisjoint(map(id, engine.module.parameters()))


def is_of_host(group: Any) -> bool:
    """Return whether `group` is the process group that Arignote created for this host."""
    return has_grid() and group is grid().host


def run_collective[T](name: str, call: Callable[[], T]) -> T:
    """Run the collective operation `call`, with a warning if some ranks do not join it."""
    if collectives.stalls is not None:
        collectives.stalls.begin(name)
    with collectives.within_rule():
        try:
            return collectives.watched(name, call)
        except UserError:
            raise
        except RuntimeError:
            # If a worker has left its loop under trickle, gloo only reports a closed connection.
            if collectives.progress is not None:
                collectives.progress.while_waiting(name, time.monotonic())
            raise
