"""Tune DDP's constructor for `qsgd`: choose the bucket size, and skip redundant broadcasts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from arignote.base.checksums import checksum_of
from arignote.base.internals.reducer import averaged_parameters

_MESSAGES = 12
"""The target number of messages to each other host per backward pass. The last message should be
small, because no computation hides it, but every message adds overhead and latency.
"""
_LEAST_MB = 0.25
_MB_OF_DDP = 25


def bucket_megabytes(module: nn.Module, hosts: int) -> float | None:
    """Return a `bucket_cap_mb` that lets communication overlap, or None to use DDP's default."""
    trained = (parameter for parameter in averaged_parameters(module) if not is_lazy(parameter))
    megabytes = sum(parameter.numel() * parameter.element_size() for parameter in trained) / 2**20
    return cap_for(megabytes, hosts)


def cap_for(megabytes: float, hosts: int) -> float | None:
    """Return the `bucket_cap_mb` for gradients of this total size, or None for DDP's default."""
    # With three or more hosts, each bucket needs two consecutive messages.
    size = max(megabytes / _MESSAGES, _LEAST_MB) * (2 if hosts > 2 else 1)
    return size if size < _MB_OF_DDP else None


def differing(tensors: Sequence[Tensor], group: Any) -> list[Tensor]:
    """Return the tensors that differ between the ranks of `group`. All ranks must call this.

    Seeded or pretrained tensors are already equal, and could take minutes on a slow network.
    """
    if not tensors:
        return []
    own = [checksum_of([tensor]) >> 1 for tensor in tensors]
    # A single MAX all-reduce also yields the minimum, from the negated values.
    both = [own, [-checksum for checksum in own]]
    bounds = torch.tensor(both, dtype=torch.int64, device=tensors[0].device)
    dist.all_reduce(bounds, dist.ReduceOp.MAX, group)
    return [
        tensor for tensor, high, low in zip(tensors, *bounds.tolist(), strict=True) if high != -low
    ]
