"""Send a layer's inputs and output gradients (its sufficient factors) instead of its gradient.

This is used for the layers where it is faster than an all-reduce:

    dense layer   dW = sum_i (w_i / p) dY_i^T X_i      all workers gather X and dY, and multiply
    embedding     dW = sum_i (w_i / p) dW_i            all workers gather the rows that are not 0
    tied head     the sum of both

    w_i  a worker's weight in the mean          X_i, dY_i  see `replica.gradients.factors`

Sufficient factors: Xie et al., arXiv 1511.08486. X and dY have one row per sample or token. With r
rows on each of p workers, a worker sends (p-1) r (in + out) numbers instead of 2 (p-1)/p in out.
The mean is the same up to rounding. Unlike in the paper, the method is chosen per layer and step,
and the workers on a host split the matrix product between them.

A worker only learns during backward how many rows it has, and whether other operations contribute
to the gradient. The workers therefore compare this before each bucket. If any worker cannot send a
layer's factors, all workers all-reduce that layer's gradient instead.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from arignote.base.lazy import torch
from arignote.base.topology import processor_name
from arignote.comm.base import Communicator
from arignote.comm.ring import ring_allgather_
from arignote.exchange.base import Route, cut
from arignote.exchange.by_link import FactorPolicy

if TYPE_CHECKING:
    from arignote.exchange.exchange import Exchange
    from arignote.replica.base import Place, Replica
    from arignote.replica.gradients.factors import DenseFactors, Offer

_NO_FACTORS = -1


def reason_products_differ(comm: Communicator) -> str:
    """Check that matrix multiplication is bitwise identical on all workers.

    Return the reason why it may not be, or "" if it is. All ranks must call this.
    """
    from arignote.base.checksums import checksum_of

    matrix = torch.arange(1 << 15, dtype=torch.float32, device="cpu").view(128, 256)
    matrix = (matrix % 251 - 125) / 127
    product = matrix.new_empty(256, 256).addmm_(matrix.T, matrix, beta=0)
    own = {
        "processors": f"{processor_name()} {torch.backends.cpu.get_cpu_capability()}",
        "numbers of threads": torch.get_num_threads(),
        "builds of torch": f"{torch.__version__} {torch.version.git_version}",
        "matrix products": checksum_of([product]),
    }
    everyone = comm.allgather_object(own, "the comparison of the workers' processors")
    differing = [name for name in own if any(one[name] != own[name] for one in everyone)]
    return f"the workers have different {differing[0]}" if differing else ""


class _Counts(NamedTuple):
    """The number of rows that one worker would send for a layer, or `_NO_FACTORS` if it cannot."""

    product_rows: int = 0
    table_rows: int = 0
    alike: int = 0
    """A fingerprint of the offer's base and the thread count, which must match on all workers."""


class _Layer:
    """A weight whose gradient can be sent as inputs and output gradients, or as embedding rows.

    Args:
        factors: records the layer's inputs and output gradients, if they may be sent.
        most_table_rows: the maximum number of embedding rows to send; 0 for other weights.
    """

    def __init__(
        self, place: Place, flat: torch.Tensor, factors: DenseFactors | None, most_table_rows: float
    ) -> None:
        weight, _, self.vector, self.start = place
        self.gradient = flat[self.start : self.start + weight.numel()].view(weight.shape)
        self.factors, self._most_table_rows = factors, most_table_rows
        if factors is not None:
            factors.is_table = most_table_rows > 0
        self.threads = 0
        self.gathered: torch.Tensor | None = None
        self.is_multiplied = False

    @property
    def _offer(self) -> Offer:
        """The inputs and output gradients that this worker recorded for the layer in this step.

        The backward thread finalizes them before it releases the bucket.
        """
        from arignote.replica.gradients.factors import Offer

        offer = Offer([]) if self.factors is None else self.factors.offer
        assert offer is not None
        return offer

    def count_rows(self) -> _Counts:
        """Return the number of factor rows and embedding rows that this worker would send."""
        rows, base, _, is_blank = self._offer
        table_rows = 0
        if self._most_table_rows:
            # The values show which rows were used, whatever the sources of the gradient were.
            values = self.gradient[: 0 if is_blank else None].numpy()
            self._used = torch.from_numpy(np.flatnonzero(values.any(axis=1)))
            table_rows = (
                len(self._used) if len(self._used) <= self._most_table_rows else _NO_FACTORS
            )
        # A script may change its thread count at any time, which affects a product's rounding.
        alike = (base + 2 * self.threads) % (1 << 52)
        return _Counts(_NO_FACTORS if rows is None else sum(map(len, rows)), table_rows, alike)

    def gather_table(self, counts: list[int], scale: float, route: Route, what: str) -> int:
        """Average an embedding's gradient by all-gathering nonzero rows; return the bytes sent."""
        if not self._most_table_rows:
            return 0
        comm, gradient = route.comm, self.gradient
        indices = self._used.new_empty(sum(counts)).split_with_sizes(counts)
        rows = gradient.new_empty(sum(counts), gradient.shape[1]).split_with_sizes(counts)
        indices[comm.rank].copy_(self._used)
        torch.index_select(gradient, 0, self._used, out=rows[comm.rank]).mul_(scale)
        sent = sum(ring_allgather_(comm, one, route.link.mbit, what) for one in (indices, rows))
        gradient.zero_()
        for theirs, values in zip(indices, rows, strict=True):
            gradient.index_add_(0, theirs, values)
        return sent

    def gather_products(self, counts: list[int], scale: float, route: Route, what: str) -> int:
        """All-gather the layer's inputs and output gradients, and return the bytes sent."""
        if self._most_table_rows and not any(counts):
            return 0
        self.gathered = self.gradient.new_empty(sum(counts), sum(self.gradient.shape))
        parts, rows = self.gathered.split_with_sizes(counts), self._offer.rows
        if rows:
            own = torch.cat(tuple(rows), out=parts[route.comm.rank])
            own[:, self.gradient.shape[1] :] *= scale
        return ring_allgather_(route.comm, parts, route.link.mbit, what)

    def write_own(self) -> None:
        """Compute any deferred part of the local gradient, so that it can be all-reduced."""
        from arignote.replica.gradients.factors import product

        offer = self._offer
        if offer.missing:
            product(offer.missing, self.gradient, add=not offer.is_blank)

    def multiply(self, blocks: Sequence[slice], route: Route) -> None:
        """Compute some rows of the mean weight gradient from all workers' gathered factors.

        The blocks are copied to the other workers on this host if the route uses shared memory.
        """
        assert self.gathered is not None
        inputs, gradients = self.gathered.split_with_sizes(self.gradient.shape[::-1], dim=1)
        has_base = self._offer.base != 0 or self._most_table_rows > 0
        for block in (block for block in blocks if block.stop > block.start):
            part = self.gradient[block].addmm_(gradients[:, block].t(), inputs, beta=int(has_base))
            route.spread(part.view(-1))


class Factors:
    """Averages eligible layers' gradients by sending inputs and output gradients (factors).

    Args:
        always: send factors whenever the result is exact, even if it is not faster.
        dense: whether all workers compute bitwise identical matrix products.
        by_class: see `Replica.layer_places`.

    Attributes:
        count: the number of layers that were sent as factors in the last step.
    """

    def __init__(
        self, route: Route, replica: Replica, *, always: bool, dense: bool, by_class: bool
    ) -> None:
        self._route, comm = route, route.comm
        hosts = Counter(peer.host for peer in comm.peers)
        sharing = hosts if route.shares_memory else dict.fromkeys(hosts, 1)
        # All hosts split a product the same way, regardless of their number of workers, so that
        # their results are bitwise identical.
        self._blocks, here = max(sharing.values()), sharing[comm.peers[comm.rank].host]
        self._own_blocks = slice(comm.local_rank % here, None, here)
        choice = FactorPolicy(
            route.link.mbit,
            comm.size,
            len(hosts),
            min(sharing.values()),
            torch.get_num_threads() if dense else 1,
        )

        def most_rows(places: list[Place], *, is_dense: bool) -> dict[int, float]:
            found = {
                id(w): choice.most_rows(w.shape, w.element_size(), is_dense=is_dense)
                for w, *_ in places
            }
            return {key: math.inf if always else n for key, n in found.items() if always or n >= 1}

        matrices, tables = replica.layer_places(by_class=by_class)
        in_products = most_rows(matrices if dense else [], is_dense=True)
        in_tables = most_rows(tables, is_dense=False)
        self.layers: list[_Layer] = []
        for key, place in {id(place.tensor): place for place in (*matrices, *tables)}.items():
            factors = None
            if key in in_products:
                factors = replica.record_factors(place.tensor, in_products[key])
            if factors is not None or key in in_tables:
                flat = replica.gradients[place.vector]
                self.layers.append(_Layer(place, flat, factors, in_tables.get(key, 0)))
        self.layers.sort(key=lambda layer: layer.start)
        self._recorded = {layer: layer.factors for layer in self.layers if layer.factors}
        self.count = self._running_count = 0

    def begin(self) -> None:
        """Record the thread count before a step. Call this in the thread that calls `multiply`."""
        for layer in self._recorded:
            layer.threads = torch.get_num_threads()

    def exchange(
        self, vector: int, part: slice, weight: float | None, exchange: Exchange, what: str
    ) -> tuple[int, list[slice]]:
        """All-gather the factors of the layers in one gradient bucket. All ranks must call this.

        Returns:
            The bytes that this worker sent, and the ranges of `part` that still need averaging.
        """
        comm, layers = exchange.route.comm, self._within(vector, part)
        if not layers:
            return 0, [part]
        offers = np.zeros((len(layers), len(_Counts()), comm.size))
        offers[:, :, comm.rank] = [layer.count_rows() for layer in layers]
        offers = comm.allreduce_scalars(offers.ravel().tolist(), what).reshape(offers.shape)
        scale = (1.0 if weight is None else weight) / comm.size
        sent, borders = 0, [part.start]
        for layer, everyone in zip(layers, offers.astype(np.int64).tolist(), strict=True):
            product_rows, table_rows, alike = everyone
            if _NO_FACTORS in product_rows + table_rows or len(set(alike)) > 1:
                layer.write_own()
            else:
                sent += layer.gather_table(table_rows, scale, exchange.route, what)
                sent += layer.gather_products(product_rows, scale, exchange.route, what)
                borders += [layer.start, layer.start + layer.gradient.numel()]
                self._running_count += 1
        ranges = zip(borders[::2], [*borders[1::2], part.stop], strict=True)
        return sent, [slice(start, stop) for start, stop in ranges if stop > start]

    def multiply(self, vector: int, part: slice) -> None:
        """Compute the mean gradients of a bucket's dense layers from their gathered factors."""
        for layer in self._within(vector, part):
            if layer.gathered is not None and not layer.is_multiplied:
                layer.multiply(
                    cut(len(layer.gradient), self._blocks)[self._own_blocks], self._route
                )
                layer.is_multiplied = True

    def end(self, what: Callable[[], str]) -> None:
        """Reset the per-step state after the last bucket. All ranks must call this."""
        if self._blocks > 1 and any(layer.gathered is not None for layer in self._recorded):
            # Other workers of this host may still write their blocks.
            self._route.comm.synchronize(what())
        for layer, factors in self._recorded.items():
            layer.gathered, layer.is_multiplied = None, False
            factors.reset()
        self.count, self._running_count = self._running_count, 0

    def close(self) -> None:
        """Stop recording factors, so that autograd computes all weight gradients normally again."""
        for factors in self._recorded.values():
            factors.close()

    def _within(self, vector: int, part: slice) -> list[_Layer]:
        return [
            layer
            for layer in self.layers
            if layer.vector == vector and part.start <= layer.start < part.stop
        ]
