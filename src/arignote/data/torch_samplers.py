"""Determine which samples a user's DataLoader selects, so that `TorchData` can use the same set."""

from __future__ import annotations

from collections.abc import Sized
from itertools import chain, islice
from typing import Any

import numpy as np
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    SequentialSampler,
    Subset,
    WeightedRandomSampler,
)

from arignote.base.errors import UserError
from arignote.base.log import ONCE, logger
from arignote.data.draws import global_generators_restored, seed_global_generators
from arignote.data.sharding import Indices

_PASSES = 8
"""A sampler that yields the same samples for this many epochs is treated as a fixed subset."""
_NEARLY_ALL = 0.9
_ALL_DRAWN = 0.995
"""Uniform sampling covers at least this fraction of the samples in `_PASSES` epochs."""
_MOST_REPEATS = 1000
"""A sampler that is this many times as long as its dataset is treated as infinite."""


def selected(split: str, loader: DataLoader[Any], size: int) -> list[int] | None:
    """Return the sorted indices that `loader` samples, or None if it uses all `size` samples.

    Raises:
        UserError: the sampler is weighted, or selects different samples in each epoch.
    """
    given = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    sampler = _undivided(given)
    indices: list[int] | None = None
    if _divides_among_workers(sampler):
        if getattr(sampler, "weights", None) is None:
            indices = list(range(min(size, len(getattr(sampler, "dataset", range(size))))))
            if sampler is loader.sampler and loader.batch_size and isinstance(sampler, Sized):
                _warn_of_fewer(split, sampler, len(indices))
    elif _draws_evenly(sampler):
        indices = list(range(_population(sampler)))
        if getattr(sampler, "replacement", False) or len(sampler) != len(indices):
            _warn_of_draws(split, len(sampler))
    elif not isinstance(sampler, WeightedRandomSampler):
        indices = _fixed_subset(split, sampler, size)
    if indices is None:
        raise UserError(
            f"TorchData: the DataLoader of the {split} set uses a {type(sampler).__name__}, which "
            "is not supported because Arignote uses the same samples in every epoch. Pass "
            "Subset(dataset, indices) with indices drawn from a fixed seed (duplicates are "
            "allowed), or use class weights in the model's loss."
        )
    return None if indices == list(range(size)) else indices


def _warn_of_fewer(split: str, sampler: Any, size: int) -> None:
    """Warn if a distributed sampler selects only part of a dataset that will be used in full."""
    if (taken := len(sampler) * sampler.num_replicas) < _NEARLY_ALL * size - sampler.num_replicas:
        logger.warning(
            f"TorchData uses all {size:,} samples of the {split} set, although its "
            f"{type(sampler).__name__} selects only {taken:,}. To use only part of the dataset, "
            "pass Subset(dataset, indices).",
            extra=ONCE,
        )


def selects_others(loader: DataLoader[Any], subset: Subset[Any], epoch: int) -> bool:
    """Return whether `loader` selects any sample outside `subset` in the given epoch."""
    sampler = _undivided(loader.sampler if loader.batch_sampler is None else loader.batch_sampler)
    with global_generators_restored():
        now = _epoch(sampler, epoch, len(subset.dataset))  # type: ignore[arg-type]
    return not np.isin(now, subset.indices).all()


def drops_last(loader: DataLoader[Any]) -> bool:
    """Return whether `loader` drops the last incomplete batch."""
    # Without a batch size, the sampler may yield whole batches. Ignore `drop_last` on a
    # DistributedSampler, where it refers to samples that do not divide evenly among workers.
    batches = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    makes_batches = loader.batch_sampler is not None or isinstance(batches, BatchSampler)
    return makes_batches and bool(getattr(batches, "drop_last", False))


def _undivided(sampler: Any) -> Any:
    """Unwrap batch samplers and distributed sampler wrappers, and return the underlying sampler."""
    inner = getattr(sampler, "sampler", None)
    if _divides_among_workers(sampler) and inner is None:
        # Lightning's wrapper stores the original sampler in a dataset of indices.
        inner = getattr(getattr(sampler, "dataset", None), "_sampler", None)
    only_divides = type(sampler) is BatchSampler or any(
        map(_divides_among_workers, (sampler, inner))
    )
    return _undivided(inner) if only_divides and inner is not None else sampler


def _divides_among_workers(sampler: Any) -> bool:
    """Return whether `sampler` shards data across workers, like a `DistributedSampler`."""
    return hasattr(sampler, "num_replicas") and hasattr(sampler, "rank")


def _draws_evenly(sampler: Any) -> bool:
    if type(sampler) is WeightedRandomSampler:
        return bool(sampler.weights.min() == sampler.weights.max())
    return type(sampler) in (RandomSampler, SequentialSampler)


def _population(sampler: Any) -> int:
    is_weighted = isinstance(sampler, WeightedRandomSampler)
    return len(sampler.weights if is_weighted else sampler.data_source)


def _fixed_subset(split: str, sampler: Any, size: int) -> list[int] | None:
    """Return the sorted indices that `sampler` yields in every epoch, or None if they vary.

    A sampler that draws uniformly from the whole dataset is treated as selecting all samples.
    """
    with global_generators_restored():
        epochs = [_epoch(sampler, number, size) for number in range(_PASSES)]
    if all(np.array_equal(indices, epochs[0]) for indices in epochs):
        return list(map(int, epochs[0]))
    # A batch sampler may drop a few different samples in each epoch.
    seen = np.unique(np.concatenate(epochs))
    if all(len(np.unique(some)) == len(some) >= _NEARLY_ALL * len(seen) for some in epochs):
        return list(map(int, seen))
    # With uniform sampling, the variance of the counts equals their mean. Allow 5 standard errors.
    counts = np.unique(np.concatenate(epochs), return_counts=True)[1]
    is_even = counts.var() < counts.mean() * (1 + 5 * (2 / size) ** 0.5)
    if is_even and len(seen) >= _ALL_DRAWN * size:
        _warn_of_draws(split, len(epochs[0]))
        return list(range(size))
    return None


def _warn_of_draws(split: str, count: int) -> None:
    logger.warning(
        f"TorchData uses each sample of the {split} set once per epoch, although its DataLoader "
        f"is configured to draw {count:,} random samples",
        extra=ONCE,
    )


def _epoch(sampler: Any, number: int, size: int) -> Indices:
    """Run `sampler` for one epoch and return its sorted indices, truncating infinite samplers."""
    seed_global_generators(number)
    if hasattr(sampler, "set_epoch"):
        sampler.set_epoch(number)
    has_length = isinstance(sampler, Sized) and len(sampler) < _MOST_REPEATS * size
    items = islice(sampler, len(sampler) if has_length else None)
    batches = ([item] if isinstance(item, int) else np.ravel(item) for item in items)
    indices = islice(chain.from_iterable(batches), None if has_length else size)
    return np.sort(np.fromiter(indices, np.int64))
