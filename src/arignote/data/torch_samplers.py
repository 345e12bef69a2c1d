"""Which samples of its data set a user's DataLoader means. Their order is always ours."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, islice
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    SequentialSampler,
    WeightedRandomSampler,
)

from arignote.base.errors import UserError
from arignote.base.log import ONCE, logger
from arignote.data.draws import global_generators_restored, seed_global_generators

_PASSES = 3
"""A sampler that gives the same samples in so many passes selects a fixed subset."""
_NEARLY_ALL = 0.9


def selected(split: str, loader: DataLoader[Any], size: int) -> list[int] | None:
    """Return the sorted indices that a loader selects of `size` samples; None for all of them.

    Raises:
        UserError: it has weights, or draws other samples in each epoch.
    """
    batches = loader.batch_sampler
    is_plain = batches is None or type(batches) is BatchSampler
    sampler: Any = getattr(batches, "sampler", loader.sampler) if is_plain else batches
    if any(map(_divides_among_workers, (sampler, getattr(sampler, "sampler", None)))):
        return None
    if _draws_evenly(sampler):
        population = _population(sampler)
        if getattr(sampler, "replacement", False) or len(sampler) != population:
            logger.warning(
                f"TorchData uses each sample of the {split} set once in an epoch, although its "
                f"DataLoader draws {len(sampler):,} at random",
                extra=ONCE,
            )
        return None if population == size else list(range(population))
    passes = [] if isinstance(sampler, WeightedRandomSampler) else _passes(sampler, is_plain, size)
    if passes and all(indices == passes[0] for indices in passes):
        return None if passes[0] == list(range(size)) else passes[0]
    # A sampler of batches may drop a few other samples in each epoch.
    if passes and all(len(set(some)) == len(some) >= _NEARLY_ALL * size for some in passes):
        return None
    raise UserError(
        f"TorchData: the DataLoader of the {split} set has a {type(sampler).__name__}, but each "
        "epoch here has the same samples: give Subset(dataset, indices), in which an index may "
        "repeat, or weight the classes in the model's loss"
    )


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


def _passes(sampler: Iterable[Any], is_plain: bool, size: int) -> list[list[int]]:
    """Return the sorted indices of some epochs. A sampler without a length may never end."""
    passes = []
    with global_generators_restored():
        for seed in range(_PASSES):
            seed_global_generators(seed)
            indices = sampler if is_plain else chain.from_iterable(sampler)
            most = None if hasattr(sampler, "__len__") else size
            passes.append(sorted(map(int, islice(indices, most))))
    return passes
