"""The link rate decides the size of the buckets, and which layers send sufficient factors.

These are functions of sizes alone, so a run can be repeated, and `arignote predict` can use them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

BUCKET = 1 << 20
"""Minimum number of elements in a bucket (a vector's first one may have fewer), on a fast link."""
GPU_BUCKET = 25 << 18
"""The same for a GPU whose vectors cross a link through host memory: 25 MiB, as in DDP. Its
backward pass is too short to hide much, and each bucket waits for round trips."""
_BUCKET_SECONDS = 0.01
"""On a slower link, a bucket is as small as it can be without the link idling much between two."""
LEAST_ELEMENTS = 1 << 15
"""Smaller weights save less time than the workers need to agree on them."""
THREAD_FLOPS = 40e9
"""What we assume of a thread. A measured speed would let the result depend on timings."""
_SEARCH_SECONDS = 1e-9
"""The time for each element of an embedding, to find the used rows and to clear the others."""


def bucket_elements(link_mbit: int) -> int:
    """Return the minimum number of elements in a bucket, for a link rate that may be 0."""
    return min(BUCKET, int(link_mbit * 1e6 * _BUCKET_SECONDS / 32) or BUCKET)


def nap_seconds(link_mbit: int) -> float:
    """Return how long the exchange thread may sleep while the messages under way fill the link."""
    return min(0.0005, 2 / link_mbit) if link_mbit else 0.0


@dataclass(frozen=True)
class Choice:
    """Everything that decides which layers travel as factors, besides their sizes."""

    link_mbit: int
    workers: int
    hosts: int
    sharing: int
    """The number of workers that divide a product, on the host that has the fewest."""
    threads: int

    def most_rows(self, shape: Sequence[int], itemsize: int, *, is_dense: bool) -> float:
        """Return up to how many rows per worker the factors are faster than the gradient."""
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
        """Return how much longer the product takes than a worker's own, for each row per worker."""
        return 2 * elements * (self.workers / self.sharing - 1) / (THREAD_FLOPS * self.threads)


def row_bytes(shape: Sequence[int], itemsize: int, *, is_dense: bool) -> int:
    """Return the size of one row of [X, dY], or of one row of an embedding with its index."""
    return (shape[0] + shape[1]) * itemsize if is_dense else shape[1] * itemsize + 8
