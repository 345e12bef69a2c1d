"""Tell the samplers of torch and the frameworks from a script's own."""

from __future__ import annotations

from typing import Any

_PACKAGES = ("torch", "accelerate", "lightning", "lightning_fabric")


def kind_of(sampler: Any) -> str:
    """Return the name of the library's class that defines how `sampler` iterates, or nothing."""
    owner = next((one for one in type(sampler).__mro__ if "__iter__" in vars(one)), object)
    return owner.__name__ if owner.__module__.partition(".")[0] in _PACKAGES else ""


def own_batch_sampler(batch_sampler: Any) -> str:
    """Return the name of a batch sampler that chooses which samples belong together, or nothing."""
    inner = _unwrapped(batch_sampler)
    return "" if inner is None or kind_of(inner) == "BatchSampler" else type(inner).__name__


def warning_of_order(batch_sampler: Any) -> str:
    """Return a warning if torch cuts batches from an order that may be made for their size."""
    sampler = getattr(_unwrapped(batch_sampler), "sampler", None)
    if sampler is None or kind_of(sampler) or isinstance(sampler, range):
        return ""
    return (
        f"splitting batches with --shares changes which samples from {type(sampler).__name__} end "
        "up in the same batch. If this sampler groups samples that must stay together, leave out "
        "the shares."
    )


def _unwrapped(batch_sampler: Any) -> Any:
    """Return the batch sampler that the script has given to Accelerate."""
    while kind_of(batch_sampler) in ("SkipBatchSampler", "BatchSamplerShard"):
        batch_sampler = batch_sampler.batch_sampler
    return batch_sampler
