"""Sum the gradients of K logical (virtual) workers in a fixed tree order.

The result does not depend on how the logical workers are assigned to processes:

    sum(a, b) = sum(a, m) + sum(m, b),   m = ceil((a + b) / 2),   sum(j, j + 1) = g_j
    mean      = sum(0, K) * (1 / K)

A process holds a contiguous range of logical workers. It sums each complete subtree in that range
as the gradients arrive, so it keeps at most 2 log2 K partial sums. Each process then completes the
tree for its slice of the vector, using the partial sums of all processes. These are read from
shared memory on a single host, and sent as messages otherwise.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache

from arignote.base.lazy import torch
from arignote.comm.base import Request
from arignote.exchange.base import ALIGN, Route, cut

_BLOCK = 1 << 16
"""This many elements of all partial sums fit into the cache."""
_MESSAGE_BYTES = 1 << 18
_TAG = 6


def halves(node: range) -> tuple[range, range]:
    """Split a node of the summation tree, given as a range of leaves, into its two children."""
    middle = (len(node) + 1) // 2
    return node[:middle], node[middle:]


@cache
def subtrees(held: range, node: range) -> tuple[range, ...]:
    """Return the largest subtrees of `node` whose leaves are all in `held`, from left to right.

    >>> subtrees(range(1, 5), range(8))
    (range(1, 2), range(2, 4), range(4, 5))
    """
    if held.stop <= node.start or node.stop <= held.start or not held:
        return ()
    if held.start <= node.start and node.stop <= held.stop:
        return (node,)
    return tuple(found for half in halves(node) for found in subtrees(held, half))


class TreeSum:
    """Averages the gradients of `count` logical (virtual) workers in a reproducible order."""

    def __init__(self, route: Route, count: int) -> None:
        self._route, self._comm, self._root = route, route.comm, range(count)
        self.shares: Sequence[range] = ()
        """The logical workers of each process."""
        self._gradients: Sequence[torch.Tensor] = ()
        self._stack: list[Sequence[torch.Tensor]] = []
        """Level i holds partial sum i, laid out as the gradients."""
        self._received: dict[tuple[int, range], torch.Tensor] = {}

    def assign(self, shares: Sequence[range], gradients: Sequence[torch.Tensor]) -> None:
        """Assign logical workers to processes, and allocate buffers for the partial sums.

        All ranks must call this.
        """
        self.shares, self._gradients = shares, gradients
        self._received.clear()
        # While a process computes its last gradient, it holds the partial sums of the earlier ones.
        sofar = (held[:end] for held in shares for end in range(1, len(held)))
        depth = max((len(subtrees(held, self._root)) for held in sofar), default=0)
        while len(self._stack) < depth:
            allocate = self._route.allocate
            self._stack.append([allocate(v.numel(), v.dtype, v.device) for v in gradients])

    def add(self, worker: int) -> None:
        """Add a logical worker's gradient to the partial sums. Call this in worker order."""
        held = self.shares[self._comm.rank]
        before = len(subtrees(range(held.start, worker), self._root))
        after = len(subtrees(range(held.start, worker + 1), self._root))
        for number, total in enumerate(self._gradients):
            for level in reversed(range(after - 1, before)):
                total = self._stack[level][number].add_(total)
            if after > before and worker != held[-1]:
                self._stack[before][number].copy_(total)

    def _partial_sums(self, rank: int, number: int) -> dict[range, torch.Tensor]:
        """Return the buffer in which process `rank` keeps each partial sum, keyed by subtree.

        The result holds this process's matching buffers, since all processes use the same layout.
        """
        nodes = subtrees(self.shares[rank], self._root)
        sums = {node: level[number] for node, level in zip(nodes, self._stack, strict=False)}
        # A final gradient that forms a subtree by itself stays in the gradient vector.
        return sums | ({nodes[-1]: self._gradients[number]} if len(nodes[-1]) == 1 else {})

    def _is_shared(self, vector: torch.Tensor) -> bool:
        is_plain = vector.is_cpu and vector.dtype in (torch.float32, torch.float64)
        return is_plain and self._route.shares_memory and self._comm.size > 1

    def reduce_scatter_(self, what: str) -> int:
        """Compute the mean of this process's slice of the gradients, and return the bytes sent.

        All processes must have synchronized since their last `add`.
        """
        sent = 0
        for number, vector in enumerate(self._gradients):
            slices = cut(vector.numel(), self._comm.size, ALIGN)
            own = slices[self._comm.rank]
            own_sums = self._partial_sums(self._comm.rank, number)
            parts = {node: sum_[own] for node, sum_ in own_sums.items()}
            outgoing: list[tuple[int, torch.Tensor]] = []
            incoming = []
            for rank in self._comm.others:
                for node, sum_ in self._partial_sums(rank, number).items():
                    if self._is_shared(vector):
                        parts[node] = torch.from_numpy(self._route.rows(sum_)[rank, own])
                        continue
                    if (number, node) not in self._received:
                        self._received[number, node] = torch.empty_like(vector[own], device="cpu")
                    parts[node] = self._received[number, node]
                    incoming.append((rank, parts[node]))
                if not self._is_shared(vector):
                    outgoing += [(rank, sum_[slices[rank]].cpu()) for sum_ in own_sums.values()]
            sent += self._transfer(outgoing, incoming, what)
            parts = {node: part.to(vector.device) for node, part in parts.items()}
            mean, size = vector[own], _BLOCK if vector.is_cpu else vector.numel()
            for start in range(0, len(mean), size):
                block = slice(start, start + size)
                torch.mul(_sum(self._root, parts, block), 1 / len(self._root), out=mean[block])
        return sent

    def all_gather_(self, what: str) -> int:
        """All-gather the averaged slices after `reduce_scatter_`, and return the bytes sent."""
        if self._comm.size == 1:
            return 0
        sent = 0
        for vector in self._gradients:
            if self._is_shared(vector):
                sent += self._route.all_gather_(vector, what)
                continue
            host = vector.cpu()
            parts = [host[part] for part in cut(len(host), self._comm.size, ALIGN)]
            outgoing = [(rank, parts[self._comm.rank]) for rank in self._comm.others]
            incoming = [(rank, parts[rank]) for rank in self._comm.others]
            sent += self._transfer(outgoing, incoming, what)
            if host is not vector:
                vector.copy_(host)
        return sent

    def _transfer(
        self,
        outgoing: Sequence[tuple[int, torch.Tensor]],
        incoming: Sequence[tuple[int, torch.Tensor]],
        what: str,
    ) -> int:
        comm = self._comm
        requests: list[Request] = []
        for start, transfers in ((comm.receive, incoming), (comm.send, outgoing)):
            for rank, part in transfers:
                pieces = torch.split(part.view(torch.uint8), _MESSAGE_BYTES) if len(part) else ()
                requests += [start(piece, rank, _TAG) for piece in pieces]
        if requests:
            comm.wait(requests, what)
        return sum(part.nbytes for _, part in outgoing)


def _sum(node: range, parts: Mapping[range, torch.Tensor], block: slice) -> torch.Tensor:
    if node in parts:
        return parts[node][block]
    left, right = halves(node)
    return _sum(left, parts, block) + _sum(right, parts, block)
