"""Deterministic shuffling and sharding of training samples across workers.

Each epoch uses a permutation of the samples that depends only on (seed, epoch). A global batch is
the next `batch_size * workers` samples, split into one slice per worker. At every step, n workers
with batch size b therefore see exactly the same samples as one worker with batch size n*b. No
sample is dropped or duplicated: the last batch is shorter, and a worker's slice of it may be empty.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import numpy.typing as npt

type Indices = npt.NDArray[np.int64]
"""Sample indices, shape (N,)."""


@lru_cache(maxsize=2)  # This epoch, and the next one, whose batches are loaded ahead.
def epoch_order(size: int, *, seed: int, epoch: int) -> Indices:
    """Return the shuffled order of the `size` sample indices for the given seed and epoch."""
    order = np.random.default_rng((seed, epoch)).permutation(size).astype(np.int64)
    order.flags.writeable = False
    return order


def worker_slice(count: int, *, rank: int, workers: int) -> slice:
    """Split `count` items evenly across workers, and return the slice for `rank`.

    >>> [worker_slice(5, rank=r, workers=3) for r in range(3)]
    [slice(0, 2, None), slice(2, 4, None), slice(4, 5, None)]
    """
    share, longer = divmod(count, workers)
    start = rank * share + min(rank, longer)
    return slice(start, start + share + (rank < longer))


def shared_slice(count: int, *, rank: int, shares: Sequence[float]) -> slice:
    """Split `count` items in proportion to `shares`, and return the slice for `rank`.

    >>> [shared_slice(10, rank=r, shares=[0.5, 0.25, 0.25]) for r in range(3)]
    [slice(0, 5, None), slice(5, 8, None), slice(8, 10, None)]
    """
    start, stop = (round(count * math.fsum(shares[:end])) for end in (rank, rank + 1))
    return slice(start, count if rank == len(shares) - 1 else stop)


def worker_batch(
    order: Indices, *, consumed: int, batch_size: int, rank: int, workers: int
) -> Indices:
    """Return the sample indices for `rank` in the global batch that starts at offset `consumed`.

    The result has at most `batch_size` indices, and may be empty.
    """
    batch = order[consumed : consumed + batch_size * workers]
    return batch[worker_slice(len(batch), rank=rank, workers=workers)]


def never_empty_batches(
    order: Indices, *, batch_size: int, rank: int, workers: int
) -> list[Indices]:
    """Return the batches of one epoch for `rank`, ensuring that no batch is empty.

    Custom training loops need this. Unlike in `worker_batch`, a final global batch with fewer
    samples than workers is merged into the previous batch. Requires `len(order) >= workers`.
    """
    step = batch_size * workers
    starts = list(range(0, len(order), step))
    if len(starts) > 1 and len(order) - starts[-1] < workers:
        starts.pop()
    ends = [*starts[1:], len(order)]
    batches = [order[start:end] for start, end in zip(starts, ends, strict=True)]
    return [batch[worker_slice(len(batch), rank=rank, workers=workers)] for batch in batches]
