"""Cost models that choose bucket sizes and per-layer communication from the network bandwidth.

A layer sends either its gradient or its sufficient factors (see `factors.py`). These functions use
no timings, so runs are reproducible and `arignote predict` can call them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

BUCKET = 1 << 20
"""Minimum number of elements in a bucket (a vector's first one may have fewer), on a fast link."""
GPU_BUCKET = 25 << 18
"""The bucket size for GPU gradients that are staged through host memory: 25 MiB, as in DDP. A GPU's
backward pass is too short to hide much communication, and each bucket adds round trips."""
_BUCKET_SECONDS = 0.01
"""The transfer time of a bucket on a slow link: short, but long enough to keep the link busy."""
LEAST_ELEMENTS = 1 << 15
"""For smaller weights, agreeing to send factors costs more time than it saves."""
THREAD_FLOPS = 40e9
"""The assumed speed of one thread. A measured speed would make results depend on timings."""
_SEARCH_SECONDS = 1e-9
"""The time per embedding element to find the used rows and clear the other rows."""


def bucket_elements(link_mbit: int) -> int:
    """Return the minimum number of elements per gradient bucket for the given bandwidth.

    A `link_mbit` of 0 selects the default size.
    """
    return min(BUCKET, int(link_mbit * 1e6 * _BUCKET_SECONDS / 32) or BUCKET)


def nap_seconds(link_mbit: int) -> float:
    """Return how long the communication thread can sleep between polls without idling the link."""
    return min(0.0005, 2 / link_mbit) if link_mbit else 0.0


@dataclass(frozen=True)
class FactorPolicy:
    """A cost model that compares all-reducing a layer's gradient with sending its factors.

    The factors are the layer's inputs and output gradients.
    """

    link_mbit: int
    workers: int
    hosts: int
    sharing: int
    """The number of workers that share a matrix product, on the host that has the fewest."""
    threads: int

    def most_rows(self, shape: Sequence[int], itemsize: int, *, is_dense: bool) -> float:
        """Return the maximum rows per worker at which sending factors beats an all-reduce.

        A row is one sample's or token's input and output gradient, or one embedding row.
        """
        elements = shape[0] * shape[1]
        if elements < LEAST_ELEMENTS or not self.link_mbit or self.hosts == 1:
            return 0.0
        byte_seconds = 8 / (self.link_mbit * 1e6)
        whole = 2 * (self.hosts - 1) / self.hosts * elements * itemsize * byte_seconds
        row = (self.workers - 1) * row_bytes(shape, itemsize, is_dense=is_dense) * byte_seconds
        if is_dense:
            return whole / (row + self.product_seconds(elements))
        return (whole - elements * _SEARCH_SECONDS) / row

    def product_seconds(self, elements: int) -> float:
        """Estimate the extra compute time, per row sent, of rebuilding a gradient from factors."""
        return 2 * elements * (self.workers / self.sharing - 1) / (THREAD_FLOPS * self.threads)


def row_bytes(shape: Sequence[int], itemsize: int, *, is_dense: bool) -> int:
    """Return the bytes sent per row: input plus output gradient, or embedding row plus index."""
    return (shape[0] + shape[1]) * itemsize if is_dense else shape[1] * itemsize + 8
