"""Tune DDP's constructor for `qsgd`: choose the bucket size, and skip redundant broadcasts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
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
    equal = equal_on_all_ranks(cpu_checksums(tensors, tensors[0].device), group)
    return [tensor for tensor, is_equal in zip(tensors, equal, strict=True) if not is_equal]


def broadcast_differing_(
    tensors: Sequence[Tensor], source: int, group: Any, device: torch.device
) -> None:
    """Broadcast from rank `source` the tensors that differ. All ranks of `group` must call this."""
    # The dummy first tensor selects the device for the comparison; the others may be offloaded.
    for tensor in differing([torch.zeros(1, device=device), *tensors], group):
        staged = tensor.to(device).contiguous()
        dist.broadcast(staged, source, group)
        if staged is not tensor:
            tensor.copy_(staged)


def cpu_checksums(tensors: Iterable[Tensor], device: torch.device) -> Tensor:
    """Hash each tensor on the CPU, and return the checksums as an int64 vector on `device`."""
    checksums = [checksum_of([tensor]) >> 1 for tensor in tensors]
    return torch.tensor(checksums, dtype=torch.int64, device=device)


def equal_on_all_ranks(checksums: Tensor, group: Any) -> list[bool]:
    """Return whether each int64 checksum is equal across `group`. All ranks must call this."""
    # A single MAX all-reduce also yields the minimum, from the inverted bits.
    bounds = torch.stack([checksums, ~checksums])
    dist.all_reduce(bounds, dist.ReduceOp.MAX, group)
    return [high == ~low for high, low in zip(*bounds.tolist(), strict=True)]
