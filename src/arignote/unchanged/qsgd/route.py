"""Sum a vector over all workers, so that its bytes cross the link once for each host.

The vector is cut into *lanes*, as many as the smallest host has workers. Worker i of each host
carries lane i over the link. With one worker on each host, only the middle stages remain.

    within a host       all-to-all, and sum: worker i has the host's sum of lane i, unrounded
    between the hosts   from three hosts on: all-to-all, and sum: each host has a part of the lane
    between the hosts   all-gather: worker i has the rounded lane i of all hosts
    within a host       all-gather: each worker has all messages, and decodes them

Each stage is an all-to-all in which a worker sends nothing to most others. So it needs no group of
its own, and serves any group of the script.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from arignote.unchanged.qsgd.code import BLOCK, Code, Exact

Sum = Iterator[bool]
"""A sum on its way. It pauses when a message has started over the link, and yields whether it will
send another one there."""


class Route:
    """This worker's partners.

    Args:
        hosts: the host of each member of `group`.
        host_group: a group of the members on this host, if there is one.
    """

    def __init__(self, group: Any, hosts: Sequence[str], host_group: Any = None) -> None:
        self.group = group
        self.host_group = host_group
        self.rank: int = group.rank()
        by_host = {host: [r for r, one in enumerate(hosts) if one == host] for host in hosts}
        self.hosts = len(by_host)
        self._has_neighbors = self.hosts < len(hosts)
        self._lanes = min(map(len, by_host.values()))
        neighbors = by_host[hosts[self.rank]]
        lane = neighbors.index(self.rank)
        self._carries = lane < self._lanes
        self._peers = sorted(ranks[lane] for ranks in by_host.values()) if self._carries else []
        self._neighbors = neighbors if host_group is None else list(range(len(neighbors)))

    def all_reduce_(self, values: Tensor) -> Sum:
        """Sum `values` of any kind as DDP does."""
        work: Any = dist.all_reduce(values, group=self.group, async_op=True)
        yield False
        work.wait()

    def sum_(self, values: Tensor, code: Code, seed: Callable[[], int]) -> Sum:
        """Replace the vector `values` by its sum, which has the same bits on all workers."""
        parts = self.hosts if self.hosts > 2 else 1
        part_rows = -(-len(values) // (BLOCK * self._lanes * parts))
        lane_rows = part_rows * parts

        lane = self._sum_within_host(values, lane_rows) if self._has_neighbors else values
        message = code.encode(lane, lane_rows, seed())
        del lane
        if parts > 1:
            arrived = self._between_hosts(message.view(parts, part_rows, -1))
            yield True
            message = code.encode(_decoded(code, arrived()), part_rows, seed())
        arrived = self._between_hosts(message.expand(self.hosts, -1, -1))
        yield False
        # Two hosts get two summands of the whole lane. More hosts get the parts of its sum.
        messages = arrived().view(-1, self.hosts // parts, lane_rows, message.shape[1])
        if self._has_neighbors:
            messages = self._gather_within_host(messages)
        for summands, out in zip(messages, torch.split(values, lane_rows * BLOCK), strict=False):
            code.decode(summands, out)

    def _sum_within_host(self, values: Tensor, lane_rows: int) -> Tensor:
        exact = Exact(values.dtype)
        lanes = exact.encode(values, self._lanes * lane_rows, 0).view(self._lanes, lane_rows, -1)
        senders = self._neighbors if self._carries else []
        return _decoded(exact, self._within_host(lanes, self._neighbors[: self._lanes], senders))

    def _gather_within_host(self, lane: Tensor) -> Tensor:
        receivers = self._neighbors if self._carries else []
        copies = lane.expand(len(receivers), *lane.shape[1:])
        return self._within_host(copies, receivers, self._neighbors[: self._lanes])

    def _within_host(self, parts: Tensor, receivers: list[int], senders: list[int]) -> Tensor:
        group = self.group if self.host_group is None else self.host_group
        return _all_to_all(group, parts, receivers, senders)()

    def _between_hosts(self, parts: Tensor) -> Callable[[], Tensor]:
        return _all_to_all(self.group, parts[: len(self._peers)], self._peers, self._peers)


def _decoded(code: Code, messages: Tensor) -> Tensor:
    """Return the sum of `messages` in at least float32."""
    dtype = torch.promote_types(messages.dtype, torch.float32)
    total = torch.empty(messages.shape[1] * BLOCK, dtype=dtype, device=messages.device)
    code.decode(messages, total)
    return total


def _all_to_all(
    group: Any, parts: Tensor, receivers: list[int], senders: list[int]
) -> Callable[[], Tensor]:
    """Start to send one part to each receiver; return what waits for one from each sender."""
    arriving = parts.new_empty((len(senders), *parts.shape[1:]))
    size = parts.shape[1:].numel()
    sent = [size * (rank in receivers) for rank in range(group.size())]
    received = [size * (rank in senders) for rank in range(group.size())]
    work: Any = dist.all_to_all_single(
        arriving.view(-1), parts.contiguous().view(-1), received, sent, group, async_op=True
    )

    def wait() -> Tensor:
        work.wait()
        return arriving

    return wait
