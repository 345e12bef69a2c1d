"""Reconstruct the sample indices of each global batch locally, without communication."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice, tee
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler

from arignote.session.samplers import kind_of

_DISTRIBUTED = ("DistributedSampler", "DistributedSamplerWrapper")
"""Torch and Lightning samplers that assign one shared sample order to the workers round-robin."""


@dataclass(frozen=True)
class GlobalBatches:
    """The global batches formed by combining the batch samplers of all workers."""

    draw: Callable[[], Iterator[list[Any]]]
    """Starts a new epoch and yields the sample indices of each global batch."""
    size: int
    """The number of samples in a full global batch."""


def global_batches(batch_sampler: Any, workers: int) -> GlobalBatches | None:
    """Return the global batches for `batch_sampler`, or None if the sampler is not supported."""
    kind = kind_of(batch_sampler)
    if kind == "SkipBatchSampler":
        # Accelerate uses this sampler to resume in the middle of an epoch.
        whole = global_batches(batch_sampler.batch_sampler, workers)
        if whole is None:
            return None
        skipped = batch_sampler.skip_batches
        return GlobalBatches(lambda: islice(whole.draw(), skipped, None), whole.size)
    if kind == "BatchSamplerShard" and _has_equal_shards(batch_sampler, workers):
        size = batch_sampler.batch_size
        if not batch_sampler.split_batches:
            size *= workers
        return GlobalBatches(partial(_join_shards, batch_sampler), size)
    if kind == "BatchSampler" and _is_distributed(batch_sampler.sampler, workers):
        size = min(batch_sampler.batch_size, len(batch_sampler.sampler)) * workers
        return GlobalBatches(partial(_join_replicas, batch_sampler), size)
    return None


def _is_distributed(sampler: Any, workers: int) -> bool:
    return kind_of(sampler) in _DISTRIBUTED and sampler.num_replicas == workers


def _has_equal_shards(shard: Any, workers: int) -> bool:
    is_even = shard.even_batches or shard.drop_last
    # With a DistributedSampler inside, each worker would shard a different sample order.
    is_divided_twice = isinstance(getattr(shard.batch_sampler, "sampler", None), DistributedSampler)
    has_size = shard.batch_size is not None
    return is_even and has_size and not is_divided_twice and shard.num_processes == workers


def _join_replicas(batch_sampler: Any) -> Iterator[list[Any]]:
    """Yield the global batches of a DistributedSampler, including its padding."""
    whole = copy.copy(batch_sampler.sampler)
    size = batch_sampler.batch_size * whole.num_replicas
    whole.rank = 0
    whole.num_replicas = 1
    whole.num_samples = whole.total_size
    return iter(BatchSampler(whole, size, batch_sampler.drop_last))


@dataclass
class _Drawn:
    """Replays batches that were already drawn, so that a random sampler runs only once."""

    batches: Iterator[Any]
    batch_size: int

    def __iter__(self) -> Iterator[list[Any]]:
        # Accelerate extends the last batch in place.
        return map(list, self.batches)


def _join_shards(shard: Any) -> Iterator[list[Any]]:
    """Yield global batches by running Accelerate's batch sampler once for each rank."""
    shards = []
    for rank, batches in enumerate(tee(shard.batch_sampler, shard.num_processes)):
        theirs = copy.copy(shard)
        theirs.process_index = rank
        theirs.batch_sampler = _Drawn(batches, shard.batch_size)
        shards.append(theirs)
    for parts in zip(*shards, strict=True):
        yield list(chain(*parts))
