"""Run Horovod operations with torch.distributed, after the coordinator has matched them."""

from __future__ import annotations

from enum import IntEnum
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from arignote.base import internals

_FUSED_BYTES = 1 << 20
"""Tensors below this size are fused into one all-reduce. Larger ones are not worth copying."""


class ReduceOp(IntEnum):
    """The reduction operations for `allreduce`. The integer values match Horovod's."""

    Average = 0
    Sum = 1
    Adasum = 2
    Min = 3
    Max = 4
    Product = 5


_TORCH_OPS = {
    ReduceOp.Average: dist.ReduceOp.SUM,
    ReduceOp.Sum: dist.ReduceOp.SUM,
    ReduceOp.Min: dist.ReduceOp.MIN,
    ReduceOp.Max: dist.ReduceOp.MAX,
    ReduceOp.Product: dist.ReduceOp.PRODUCT,
}


def allreduce_(tensors: list[Tensor], op: int, factors: tuple[float, float], group: Any) -> None:
    """All-reduce tensors of one dtype in place, applying the pre- and postscale `factors`."""
    small = [one for one in tensors if one.nbytes < _FUSED_BYTES and op != ReduceOp.Adasum]
    vectors = [one for one in tensors if one.nbytes >= _FUSED_BYTES or op == ReduceOp.Adasum]
    if small:
        vectors.append(internals.concatenated(small))
    for vector in vectors:
        _scale_(vector, factors[0])
        if op == ReduceOp.Adasum:
            vector.copy_(_adasum(_allgather(vector, [vector.shape] * group.size(), group)))
        else:
            dist.all_reduce(vector, _TORCH_OPS[ReduceOp(op)], group)
        _scale_(vector, factors[1])
        if op == ReduceOp.Average:
            vector.div_(group.size(), rounding_mode=None if _has_fractions(vector) else "trunc")
    if small:
        internals.copy_parts(vectors[-1], small)


def allgather(tensor: Tensor, lengths: list[int], group: Any) -> Tensor:
    """Gather and concatenate all workers' tensors, whose sizes along dim 0 are `lengths`."""
    shapes = [torch.Size([length, *tensor.shape[1:]]) for length in lengths]
    return torch.cat(_allgather(tensor, shapes, group))


def alltoall(tensor: Tensor, splits: list[list[int]], group: Any) -> list[Tensor]:
    """Send `splits[rank][q]` rows to each rank q, and return the received rows and their counts."""
    arriving = [split[group.rank()] for split in splits]
    output = tensor.new_empty((sum(arriving), *tensor.shape[1:]))
    dist.all_to_all_single(output, tensor, arriving, splits[group.rank()], group=group)
    return [output, torch.tensor(arriving, dtype=torch.int32)]


def _allgather(tensor: Tensor, shapes: list[torch.Size], group: Any) -> list[Tensor]:
    outputs = [tensor.new_empty(shape) for shape in shapes]
    dist.all_gather(outputs, tensor.contiguous(), group=group)
    return outputs


def _has_fractions(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _scale_(tensor: Tensor, factor: float) -> None:
    """Multiply a tensor by `factor` in place. Integers are truncated."""
    if factor != 1:
        tensor.copy_((tensor if _has_fractions(tensor) else tensor.double()) * factor)


def _adasum(tensors: list[Tensor]) -> Tensor:
    """Reduce tensors pairwise with the Adasum algorithm (Maleki et al., arXiv:2006.02924).

    A pair a, b becomes (1 - a·b / 2|a|²) a + (1 - a·b / 2|b|²) b.
    """
    if len(tensors) == 1:
        return tensors[0]
    half = len(tensors) // 2
    a, b = _adasum(tensors[:half]).double(), _adasum(tensors[half:]).double()
    dot, aa, bb = (a * b).sum(), (a * a).sum(), (b * b).sum()
    tiny = torch.finfo(torch.float64).tiny
    return (1 - dot / (2 * aa).clamp_min(tiny)) * a + (1 - dot / (2 * bb).clamp_min(tiny)) * b
