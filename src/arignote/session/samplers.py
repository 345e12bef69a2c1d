"""Distinguish the standard samplers of PyTorch, Accelerate and Lightning from custom samplers."""

from __future__ import annotations

from typing import Any

_PACKAGES = ("torch", "accelerate", "lightning", "lightning_fabric")


def kind_of(sampler: Any) -> str:
    """Return the name of the library class that implements `sampler.__iter__`, or "" if custom."""
    owner = next((one for one in type(sampler).__mro__ if "__iter__" in vars(one)), object)
    return owner.__name__ if owner.__module__.partition(".")[0] in _PACKAGES else ""


def own_batch_sampler(batch_sampler: Any) -> str:
    """Return the class name of a custom batch sampler, or an empty string if it is not custom."""
    inner = _unwrapped(batch_sampler)
    return "" if inner is None or kind_of(inner) == "BatchSampler" else type(inner).__name__


def warning_of_order(batch_sampler: Any) -> str:
    """Return a warning if a custom sampler's order may depend on the batch size.

    Otherwise, return an empty string.
    """
    sampler = getattr(_unwrapped(batch_sampler), "sampler", None)
    if sampler is None or kind_of(sampler) or isinstance(sampler, range):
        return ""
    return (
        f"splitting batches with --shares changes which samples from {type(sampler).__name__} end "
        "up in the same batch. If this sampler groups samples that must stay together, leave out "
        "the shares."
    )


def _unwrapped(batch_sampler: Any) -> Any:
    """Return the script's original batch sampler inside any Accelerate wrappers."""
    while kind_of(batch_sampler) in ("SkipBatchSampler", "BatchSamplerShard"):
        batch_sampler = batch_sampler.batch_sampler
    return batch_sampler
