"""Which samples of its data set a user's DataLoader means. Their order is always ours."""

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
"""A sampler that gives the same samples in so many epochs selects a fixed subset."""
_NEARLY_ALL = 0.9
_ALL_DRAWN = 0.995
"""Even draws miss fewer of the samples in `_PASSES` epochs."""
_MOST_REPEATS = 1000
"""A sampler that claims to be so many times as long as its data set is endless."""


def selected(split: str, loader: DataLoader[Any], size: int) -> list[int] | None:
    """Return the sorted indices that a loader selects of `size` samples; None for all of them.

    Raises:
        UserError: it has weights, or draws other samples in each epoch.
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
    """A sampler that divides may also select, but we only see this worker's part of its choice."""
    if (taken := len(sampler) * sampler.num_replicas) < _NEARLY_ALL * size - sampler.num_replicas:
        logger.warning(
            f"TorchData uses all {size:,} samples of the {split} set, although its "
            f"{type(sampler).__name__} selects only {taken:,}. To use only part of the dataset, "
            "pass Subset(dataset, indices).",
            extra=ONCE,
        )


def selects_others(loader: DataLoader[Any], subset: Subset[Any], epoch: int) -> bool:
    """Return whether a loader now selects samples beyond those that it selected at first."""
    sampler = _undivided(loader.sampler if loader.batch_sampler is None else loader.batch_sampler)
    with global_generators_restored():
        now = _epoch(sampler, epoch, len(subset.dataset))  # type: ignore[arg-type]
    return not np.isin(now, subset.indices).all()


def drops_last(loader: DataLoader[Any]) -> bool:
    """Return whether a loader leaves out a last batch that is not full."""
    # Without a batch size, the sampler may give whole batches. DistributedSampler's option of this
    # name is about the samples that the workers cannot share evenly.
    batches = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    makes_batches = loader.batch_sampler is not None or isinstance(batches, BatchSampler)
    return makes_batches and bool(getattr(batches, "drop_last", False))


def _undivided(sampler: Any) -> Any:
    """Return the sampler whose indices this one only divides into batches or among workers."""
    inner = getattr(sampler, "sampler", None)
    if _divides_among_workers(sampler) and inner is None:
        # Lightning's wrapper keeps it in a data set of indices.
        inner = getattr(getattr(sampler, "dataset", None), "_sampler", None)
    only_divides = type(sampler) is BatchSampler or any(
        map(_divides_among_workers, (sampler, inner))
    )
    return _undivided(inner) if only_divides and inner is not None else sampler


def _divides_among_workers(sampler: Any) -> bool:
    """A DistributedSampler and its copies do what we do anyway."""
    return hasattr(sampler, "num_replicas") and hasattr(sampler, "rank")


def _draws_evenly(sampler: Any) -> bool:
    if type(sampler) is WeightedRandomSampler:
        return bool(sampler.weights.min() == sampler.weights.max())
    return type(sampler) in (RandomSampler, SequentialSampler)


def _population(sampler: Any) -> int:
    is_weighted = isinstance(sampler, WeightedRandomSampler)
    return len(sampler.weights if is_weighted else sampler.data_source)


def _fixed_subset(split: str, sampler: Any, size: int) -> list[int] | None:
    """Return the sorted indices that a sampler gives in every epoch; None if they change.

    One that draws evenly from all samples stands for all.
    """
    with global_generators_restored():
        epochs = [_epoch(sampler, number, size) for number in range(_PASSES)]
    if all(np.array_equal(indices, epochs[0]) for indices in epochs):
        return list(map(int, epochs[0]))
    # A sampler of batches may drop a few other samples in each epoch.
    seen = np.unique(np.concatenate(epochs))
    if all(len(np.unique(some)) == len(some) >= _NEARLY_ALL * len(seen) for some in epochs):
        return list(map(int, seen))
    # Even draws give counts whose variance is their mean. We allow five standard errors more.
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
    """Return the sorted indices of an epoch. A sampler may never end, even if it has a length."""
    seed_global_generators(number)
    if hasattr(sampler, "set_epoch"):
        sampler.set_epoch(number)
    has_length = isinstance(sampler, Sized) and len(sampler) < _MOST_REPEATS * size
    items = islice(sampler, len(sampler) if has_length else None)
    batches = ([item] if isinstance(item, int) else np.ravel(item) for item in items)
    indices = islice(chain.from_iterable(batches), None if has_length else size)
    return np.sort(np.fromiter(indices, np.int64))
