"""Whether a GPU has room for `trickle`, beside a script that may fill it under DDP.

These are estimates, which follow "Memory" in docs/gpus.md. They leave out fragmentation, and what
qsgd's messages give back, since those need not lie at the peak of a step.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer

from arignote.base import accelerator
from arignote.unchanged.checks.payloads import dense_values

_MESSAGE_BYTES_PER_HOST = 0.5
_MOST_MESSAGE_BYTES = 4
"""For each weight. The first is for `one_in=15` with slices and a delay of 2. A link that is slow
for 4 bits carries about a byte in a step, so the second holds the messages of four steps."""


def needed_bytes(
    weights: Sequence[Tensor], optimizers: Sequence[Optimizer], hosts: int, *, frees_buckets: bool
) -> float:
    """Return by how much a hand-over raises the memory of a step."""
    needs_copy = len(optimizers) != 1 or type(optimizers[0]) not in (SGD, Adam, AdamW)
    messages = min(_MESSAGE_BYTES_PER_HOST * hosts, _MOST_MESSAGE_BYTES)
    total = 0.0
    for weight in weights:
        size = weight.element_size()
        # The common weights have at least 4 bytes, and narrower weights also get lower bits.
        kept = size if size >= 4 else 6
        copied, freed = size if needs_copy else 0, size if frees_buckets else 0
        total += weight.numel() * (kept + messages + (copied - freed))
    return total


def spare_bytes(device: torch.device) -> int:
    """Return what is left of a GPU at the peak of a step, including torch's cache."""
    free, _ = accelerator.memory_bytes(device.index)
    allocator = torch.get_device_module(device)
    # This peak may be older than the steps, but the script may rely on it, so we do not reset it.
    return int(free + allocator.memory_reserved(device) - allocator.max_memory_allocated(device))


def obstacle(
    parameters: Sequence[Tensor],
    optimizers: Sequence[Optimizer],
    hosts: int,
    *,
    frees_buckets: bool,
) -> str:
    """Return which GPU is too full, or an empty text; see `eligibility.py`."""
    parts = [dense_values(parameter) for parameter in parameters]
    for device in filter(accelerator.is_gpu, dict.fromkeys(part.device for part in parts)):
        weights = [part for part in parts if part.device == device]
        needed = needed_bytes(weights, optimizers, hosts, frees_buckets=frees_buckets)
        spare = max(spare_bytes(device), 0)
        if needed > spare:
            return (
                f"switching needs about {needed / 1e6:,.0f} MB of extra memory on GPU "
                f"{device.index} of worker {torch.distributed.get_rank()}, but only "
                f"{spare / 1e6:,.0f} MB is free during a step"
            )
    return ""
