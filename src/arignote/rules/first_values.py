"""Broadcast worker 0's initial weights to all workers, sending only the tensors that differ.

Seeded or pretrained tensors are already equal, and sending them can take minutes on a slow network.

Mixed machines may store frozen weights in different dtypes, and each worker keeps its dtype.
Checksums cannot compare such tensors, because rounding to fp16 and then to bf16 can differ from
rounding directly to bf16. Instead, the workers compare a few randomly signed sums of each block of
elements. Rounding changes such a sum by less than the dtype's epsilon times the block's norm.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from arignote.base.checksums import checksum_of
from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.replica.base import overwrite
from arignote.replica.constants import rounded
from arignote.rules import bulk

_BLOCK_ELEMENTS = 1 << 16
"""Small enough that one new embedding row exceeds the rounding error (`test_first_values.py`)."""
_LEAST_BLOCKS = 16
_SUMS = 4
_PIECE_ELEMENTS = 1 << 20
_STAGED_BYTES = 1 << 28
"""The approximate number of bytes staged in host memory, in worker 0's dtypes."""


class _MixedDtypes(NamedTuple):
    """A tensor whose dtype differs between workers, with its dtype on each worker."""

    tensor: Tensor
    dtypes: list[torch.dtype]


def broadcast_differing_(tensors: Sequence[Tensor], comm: Communicator, what: str) -> int:
    """Broadcast worker 0's tensors where other workers' values differ. All ranks must call this.

    Differences that only come from rounding to another dtype are ignored.

    Returns:
        The total size of the broadcast tensors in bytes.

    Raises:
        UserError: a tensor's dtype differs between workers and is not always floating-point.
    """
    own = [[str(one.dtype).removeprefix("torch."), checksum_of([one])] for one in tensors]
    differing: list[Tensor] = []
    to_compare = []
    to_convert = []
    for tensor, *by_worker in zip(tensors, *comm.allgather_object(own, what), strict=True):
        names, checksums = zip(*by_worker, strict=True)
        # Skip identical bits even if the dtypes differ: packed 4-bit weights may pose as floats.
        if len(set(checksums)) == 1:
            continue
        dtypes = [getattr(torch, name) for name in names]
        if len(set(dtypes)) == 1:
            differing.append(tensor)
        elif not all(dtype.is_floating_point for dtype in dtypes):
            raise UserError(
                f"a buffer or frozen parameter of shape {tuple(tensor.shape)} has different "
                f"dtypes on different workers ({' and '.join(dict.fromkeys(names))}). Only "
                "floating-point dtypes may differ, so create it with the same dtype on all "
                "workers."
            )
        elif len(set(checksums)) > len(set(dtypes)):
            # It differs even between workers with the same dtype.
            to_convert.append(_MixedDtypes(tensor, dtypes))
        else:
            to_compare.append(_MixedDtypes(tensor, dtypes))
    bulk.broadcast_(differing, comm, what)
    if to_compare:
        to_convert += _beyond_rounding(to_compare, comm, what)
    _broadcast_converted_(to_convert, comm, what)
    return sum(one.nbytes for one in differing) + sum(one.tensor.nbytes for one in to_convert)


def _beyond_rounding(
    unlike: list[_MixedDtypes], comm: Communicator, what: str
) -> list[_MixedDtypes]:
    """Return the tensors that differ from worker 0's by more than a rounding error.

    All ranks must call this.
    """
    generator = torch.Generator("cpu").manual_seed(0)
    bits = torch.randint(2, (_BLOCK_ELEMENTS, _SUMS), generator=generator, device="cpu")
    signs = 2 * bits.double() - 1
    own = [_sums_of(one, signs) for one in unlike]
    firsts = [sums.clone() for sums, _ in own]
    bulk.broadcast_(firsts, comm, what)
    agrees = [
        bool(((sums - first).abs() <= tolerance).all())
        for (sums, tolerance), first in zip(own, firsts, strict=True)
    ]
    by_worker = comm.allgather_object(agrees, what)
    return [one for one, *votes in zip(unlike, *by_worker, strict=True) if not all(votes)]


def _sums_of(unlike: _MixedDtypes, signs: Tensor) -> tuple[Tensor, Tensor]:
    """Return randomly signed sums over each block of a tensor, and their rounding tolerance."""
    formats = [torch.finfo(dtype) for dtype in unlike.dtypes]
    precision = max(one.eps for one in formats)
    smallest = max(one.tiny * one.eps for one in formats)
    largest = min(1e30, *(one.max / 2 for one in formats))
    flat = unlike.tensor.detach().cpu().reshape(-1)
    length = min(_BLOCK_ELEMENTS, -(-len(flat) // _LEAST_BLOCKS))
    sums = []
    norms = []
    for piece in torch.split(flat, _PIECE_ELEMENTS // length * length):
        values = piece.double().nan_to_num()
        # Replace huge mask values with their sign, since they vary by dtype and dominate the sums.
        values = values.where(values.abs() < largest, values.sign())
        blocks = torch.nn.functional.pad(values, (0, -len(values) % length)).view(-1, length)
        sums.append(blocks @ signs[:length])
        norms.append(torch.linalg.vector_norm(blocks, dim=1, keepdim=True))
    return torch.cat(sums).float(), 2 * (precision * torch.cat(norms) + smallest * length**0.5)


def _broadcast_converted_(unlike: list[_MixedDtypes], comm: Communicator, what: str) -> None:
    staged: list[tuple[Tensor, Tensor]] = []
    for number, (tensor, dtypes) in enumerate(unlike, start=1):
        received = tensor
        if tensor.dtype != dtypes[0]:
            received = torch.empty(tensor.shape, dtype=dtypes[0], device="cpu")
        staged.append((tensor, received))
        if number < len(unlike) and sum(values.nbytes for _, values in staged) < _STAGED_BYTES:
            continue
        bulk.broadcast_([values for _, values in staged], comm, what)
        for own, values in staged:
            if values is not own:
                overwrite(own, rounded(values, own.dtype))
        staged.clear()
