"""The process groups of this worker's host and of its peers."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar
from weakref import WeakSet

import torch.distributed as dist

from arignote.session.process import process
from arignote.session.record import of_process
from arignote.unchanged.groups import process_group
from arignote.unchanged.tracking import collectives
from arignote.unchanged.tracking.workers import ranks_by_host

T = TypeVar("T")
_grids: dict[Any, Grid] = {}
"""A script may destroy its default group, and create another one."""
trained_engines: WeakSet[Any] = WeakSet()
"""The engines that have made a step, and that the script has not replaced."""


def are_several() -> bool:
    """Return whether the default group is that of the run, and has more than one host."""
    has_joined = dist.is_initialized() and of_process.rank is not None
    workers = process().groups.workers if has_joined else None
    return workers is not None and workers.host_count > 1 and workers.size == dist.get_world_size()


def sizes() -> list[int]:
    """Return the number of workers on each host."""
    return list(map(len, ranks_by_host()))


class Grid:
    """This worker's groups; building it is collective.

    Attributes:
        ranks: those of each host, beginning with the host of worker 0.
        peers: None if the hosts have unequal numbers of workers.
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
    """Return the `Grid`; the first call is collective."""
    if dist.group.WORLD not in _grids:
        _grids[dist.group.WORLD] = Grid()
    return _grids[dist.group.WORLD]


def has_grid() -> bool:
    """Return whether an earlier model or engine has been kept within the hosts."""
    return dist.group.WORLD in _grids


def is_replaced(engine: Any, module: Any) -> bool:
    """Return whether `engine` is None, or shares trainable parameters with the given module."""
    ids = {id(parameter) for parameter in module.parameters() if parameter.requires_grad}
    return engine is None or not ids.isdisjoint(map(id, engine.module.parameters()))


def is_of_host(group: Any) -> bool:
    """Return whether `group` is the one that we have created for this host."""
    return has_grid() and group is grid().host


def together(name: str, call: Callable[[], T]) -> T:
    """Return `call()`, which all workers make. If some never come, a line says who waits where."""
    if collectives.stalls is not None:
        collectives.stalls.begin(name)
    with collectives.of_rule():
        try:
            return collectives.watched(name, call)
        except RuntimeError:
            # If a worker has left its loop under trickle, gloo only reports a closed connection.
            if collectives.progress is not None:
                collectives.progress.while_waiting(name, time.monotonic())
            raise
