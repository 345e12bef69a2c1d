"""Build tables of tensor addresses and coefficients, so one kernel can process many tensors."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from arignote.rules.trickle.codec import COLUMNS, SparseCodec, divide_up
from arignote.rules.trickle.passes.base import Step, Vector

Table = npt.NDArray[np.int64]

WEIGHTS, CHANNELS, PIXELS, IS_HELD, FIRST, SECOND, IS_ADAM, STEPS, ADDRESS_COLUMNS = range(9)
"""The columns of `addresses_of`. A missing tensor has the address 0."""
A, B, C, BETA1, BETA2, KEPT, STRETCH, AHEAD, NUMBER_COLUMNS = range(9)
"""The columns of `numbers_of`."""
START, STOP, SCALES_AT, CODES_AT, FIRST_BLOCK, SEGMENT_COLUMNS = range(6)
"""The columns of `windows_of`."""
HEIGHT, BAND_ROWS, BAND_BITS, LEVELS, INVERSE_LEVELS = range(5)
"""The items of `shape_of`."""
INVERSE_BITS = 16
"""`INVERSE_LEVELS` has this many fractional bits, which divide any 7-bit number exactly."""


@cache
def _layout(shape: torch.Size, strides: tuple[int, ...]) -> tuple[int, ...]:
    """Return (channels, pixels) for a channels_last-style layout, or () for any other layout."""
    tensor = torch.empty_strided(shape, strides, device="meta")
    # With the first dimension as its channels, a transposed matrix has such a layout too.
    for dimension in range(tensor.ndim - 1):
        if tensor.movedim(dimension, -1).is_contiguous():
            return shape[dimension], shape[dimension + 1 :].numel()
    return ()


def can_address(vector: Vector, tensors: Sequence[Tensor]) -> bool:
    """Return whether the kernels, which do no bounds checks, can safely access these tensors."""
    return all(
        type(tensor) in (Tensor, nn.Parameter)
        and tensor.dtype == vector.dtype
        and tensor.device == vector.device
        and tensor.numel() == length
        and (tensor.is_contiguous() or _layout(tensor.shape, tensor.stride()))
        for tensor, length in zip(tensors, vector.lengths, strict=True)
    )


def addresses_of_weights(tensors: Sequence[Tensor]) -> Table:
    """Return a table of each tensor's address and layout, with optimizer columns left at 0."""
    table = np.zeros((len(tensors), ADDRESS_COLUMNS), np.int64)
    table[:, WEIGHTS] = [tensor.data_ptr() for tensor in tensors]
    table[:, CHANNELS : PIXELS + 1] = 1
    for number, tensor in enumerate(tensors):
        if not tensor.is_contiguous():
            table[number, CHANNELS : PIXELS + 1] = _layout(tensor.shape, tensor.stride())
    return table


def addresses_of(step: Step, of_weights: Table) -> Table:
    """Return a copy of the weights' address table with the optimizer state's addresses added.

    The addresses are valid only while `step` is alive.
    """
    table = of_weights.copy()
    terms, firsts, seconds, counters = step.origins
    if step.held:
        table[list(step.held), IS_HELD] = 1
    addresses = [0 if one is None else one.data_ptr() for one in (*firsts, *seconds, *counters)]
    table.T[[FIRST, SECOND, STEPS]] = np.array(addresses, np.int64).reshape(3, len(table))
    table[:, IS_ADAM] = terms[:, -1]
    return table


def numbers_of(step: Step, dtype: npt.DTypeLike) -> npt.NDArray[Any]:
    """Return a table of the per-tensor coefficients that the update kernels need."""
    table = np.empty((len(step.tensors), NUMBER_COLUMNS), dtype)
    table[:, :KEPT] = step.origins.terms[:, :KEPT]
    table[:, KEPT] = step.kept
    table[:, STRETCH] = step.coefficients.stretch
    table[:, AHEAD] = step.coefficients.ahead
    return table


def windows_of(vector: Vector, code: SparseCodec, elements: int | None) -> list[tuple[Table, int]]:
    """Split a vector into block-aligned ranges of about `elements` elements, or a single range.

    Returns:
        For each window, a table with a row for each part of a segment, and the number of blocks.
    """
    size = code.height * COLUMNS
    most = divide_up(elements, size) if elements else sys.maxsize
    windows: list[list[tuple[int, ...]]] = []
    counts: list[int] = []
    for number, segment in vector.segments.items():
        scales_at, codes_at = code.starts[number]
        while segment:
            if not counts or counts[-1] == most:
                windows.append([])
                counts.append(0)
            blocks = min(most - counts[-1], divide_up(len(segment), size))
            part, segment = segment[: blocks * size], segment[blocks * size :]
            windows[-1].append((part.start, part.stop, scales_at, codes_at, counts[-1]))
            counts[-1] += blocks
            scales_at += blocks
            codes_at += blocks * COLUMNS
    return [(np.array(rows, np.int64), count) for rows, count in zip(windows, counts, strict=True)]


def shape_of(code: SparseCodec) -> npt.NDArray[np.int32]:
    """Return the codec's dimensions as an int32 array for the Triton kernels."""
    inverse = divide_up(1 << INVERSE_BITS, code.levels)
    return np.array([code.height, code.rows, code.band_bits, code.levels, inverse], np.int32)
