"""The codec for `trickle`'s updates: top-1 sparsification per column, then one-byte quantization.

A vector is cut into blocks of G rows and 64 columns. Of each column, the element with the largest
magnitude is sent, as a whole multiple of the block's scale:

    code = 0                                         nothing
    code = 1 + 2 (row L + |multiple| - 1) + sign     with 1 <= |multiple| <= L = 127 // G

A small G therefore leaves more bits for the value. The scale is fitted by least squares, so
subtracting a message never increases a block's norm. Zeros stay zeros.

A byte can address at most 127 rows. A taller block is split into equal *bands* of rows, and only
the band with the block's largest element is sent. The scale's lowest bits hold the band index.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from arignote.base.jit import Floats, jit, magnitude
from arignote.base.lazy import torch

COLUMNS = 64
MOST_HEIGHT = 8191
"""The largest G. The search for a column's maximum packs the row into 13 bits of a sort key."""
_MOST_ROWS = 127
_BAND_BITS = 127
"""These bits of a scale hold the band, if there are several. They change it by 0.002 % at most."""
_SCALE_BYTES = 4
_ROUNDING_MARGIN = 0.49
"""The largest element of a block is scaled to L plus this, which still rounds to L."""

type _Values = npt.NDArray[Any]
"""Weights or their changes, in float32 or float64."""
type _Integers = npt.NDArray[Any]


class Rows(NamedTuple):
    """The row indices in the message buffer that one step reads and writes."""

    own: list[int]
    """This worker's messages that are not yet applied to the common weights, oldest first."""
    arrived: list[int]
    """All senders' messages from the oldest in-flight step, or empty if none are due."""
    new: int
    """Where this step's message is to be written."""


class Shape(NamedTuple):
    """The codec's dimensions and lookup tables, in a form that Numba kernels accept."""

    height: int
    rows: int
    band_bits: int
    levels: int
    offsets: _Integers
    """For each code, the offset of its row within a band."""
    multiples: Floats
    """For each code, the signed multiple of the scale that it represents."""


def divide_up(dividend: int, divisor: int) -> int:
    """Return the quotient, rounded up."""
    return (dividend + divisor - 1) // divisor


class SparseCodec:
    """A sparse codec that keeps one in every `height` elements of a list of vectors.

    A message has `header_bytes` for the caller, the scales of all blocks, and then their codes.

    Args:
        lengths: the number of elements in each vector. Each vector starts a new block.
        has_bands: False only for reading old checkpoints. Up to 0.4.0, tall blocks used two-byte
            codes instead of bands.
    """

    def __init__(
        self, height: int, lengths: Sequence[int], header_bytes: int = 0, *, has_bands: bool = True
    ) -> None:
        self.height = height
        self._block_elements = height * COLUMNS
        self.rows = divide_up(height, divide_up(height, _MOST_ROWS)) if has_bands else height
        """The height of a band."""
        self.band_bits = _BAND_BITS if self.rows < height else 0
        if self.rows <= _MOST_ROWS:
            self.dtype = torch.uint8
            self.levels = _MOST_ROWS // self.rows
        else:
            self.dtype = torch.int16
            self.levels = min(127, 16383 // height)
        block_counts = [divide_up(length, self._block_elements) for length in lengths]
        codes_at = header_bytes + sum(block_counts) * _SCALE_BYTES
        self.message_bytes = codes_at + sum(block_counts) * COLUMNS * self.dtype.itemsize
        self.starts: list[tuple[int, int]] = []
        """The index of the first scale and of the first code of each vector."""
        scale_index = header_bytes // _SCALE_BYTES
        code_index = codes_at // self.dtype.itemsize
        for blocks in block_counts:
            self.starts.append((scale_index, code_index))
            scale_index += blocks
            code_index += blocks * COLUMNS
        self._tables_on: dict[torch.device, list[torch.Tensor]] = {}

    @cached_property
    def shape(self) -> Shape:
        """The dimensions and decoding tables that the Numba kernels need."""
        rest, sign = np.divmod(np.arange(2 * self.rows * self.levels), 2)
        rows, level = np.divmod(rest, self.levels)
        # The code 0 comes first. It adds 0 to the first row.
        offsets = np.append(0, rows * COLUMNS).astype(np.int32)
        multiples = np.append(0, (level + 1) * (1 - 2 * sign)).astype(np.float32)
        return Shape(self.height, self.rows, self.band_bits, self.levels, offsets, multiples)

    def _parts(
        self, message: torch.Tensor, number: int, part: slice
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return views of a message's scales and codes for a slice of vector `number`."""
        first = divide_up(part.start, self._block_elements)
        stop = divide_up(part.stop, self._block_elements)
        scales_at, codes_at = self.starts[number]
        scales = message.view(torch.float32)[scales_at + first : scales_at + stop]
        codes = message.view(self.dtype)[codes_at + first * COLUMNS : codes_at + stop * COLUMNS]
        return scales, codes.view(-1, COLUMNS)

    def bytes_of(self, number: int, length: int) -> list[slice]:
        """Return the byte ranges of vector `number`'s scales and codes within a message."""
        blocks = divide_up(length, self._block_elements)
        scales_at, codes_at = self.starts[number]
        size = self.dtype.itemsize
        scales = slice(scales_at * _SCALE_BYTES, (scales_at + blocks) * _SCALE_BYTES)
        return [scales, slice(codes_at * size, (codes_at + blocks * COLUMNS) * size)]

    def decode(
        self, scales: torch.Tensor, codes: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Decode codes of shape (..., blocks, 64) into element indices and quantized values."""
        device = codes.device
        if device not in self._tables_on:
            tables = self.shape.offsets, self.shape.multiples
            self._tables_on[device] = [torch.from_numpy(table).to(device) for table in tables]
        offsets, multiples = self._tables_on[device]
        index = codes.long()
        starts = torch.arange(codes.shape[-2], device=device) * self._block_elements
        if self.band_bits:
            starts = starts + (scales.view(torch.int32) & self.band_bits) * (self.rows * COLUMNS)
        places = starts[..., None] + offsets[index] + torch.arange(COLUMNS, device=device)
        return places, multiples[index]

    def add_(
        self, values: torch.Tensor, number: int, message: torch.Tensor, share: float, start: int = 0
    ) -> None:
        """Decode part of a message, multiply it by `share`, and add it to `values` in place.

        The part begins at element `start` of vector `number`.
        """
        scales, codes = self._parts(message, number, slice(start, start + len(values)))
        scales = scales.to(values.device)
        places, multiples = self.decode(scales, codes.to(values.device))
        changes = multiples * (scales * share)[:, None]
        # Padding columns past the end of a vector hold only zeros, so clamping them is safe.
        places.clamp_(max=len(values) - 1)
        values.index_add_(0, places.flatten(), changes.flatten().to(values.dtype))

    def _encode(self, values: torch.Tensor, scales: torch.Tensor, codes: torch.Tensor) -> None:
        """Encode `values` into `scales` and `codes`; the PyTorch version of `_encode_block`."""
        padding = -len(values) % self._block_elements
        padded = torch.nn.functional.pad(values.float(), (0, padding))
        blocks = padded.view(-1, self.height, COLUMNS)
        row_numbers = torch.arange(self.height, dtype=torch.int32, device=values.device)[:, None]
        keys = blocks.abs().view(torch.int32).bitwise_or_(MOST_HEIGHT).sub_(row_numbers)
        if self.band_bits:
            bands = (MOST_HEIGHT - (keys.amax((1, 2)) & MOST_HEIGHT)) // self.rows
            keys *= row_numbers // self.rows == bands[:, None, None]
        rows = MOST_HEIGHT - (keys.amax(1) & MOST_HEIGHT)
        picked = blocks.gather(1, rows[:, None].long())[:, 0]

        sizes = picked.abs()
        exact = sizes / sizes.amax(1, keepdim=True) * (self.levels + _ROUNDING_MARGIN)
        multiples = (exact + 0.5).floor().nan_to_num(0)
        fitted = (multiples * sizes).sum(1) / multiples.square().sum(1).clamp(min=1)
        numbers = 2 * (rows % self.rows * self.levels + multiples) - 1 + (picked < 0)
        codes.copy_(numbers.mul_(multiples > 0).to(self.dtype))
        scales.copy_(fitted)
        if self.band_bits:
            scales.view(torch.int32).bitwise_and_(~self.band_bits).bitwise_or_(bands)


# The loops below use unsigned indices, for which Numba omits its check for negative indices.


@jit
def _band_start(scale: Any, shape: Shape) -> Any:
    """Return the block offset of the encoded rows, whose band index is packed into `scale`."""
    band = np.float32(scale).view(np.int32) & shape.band_bits
    return band * shape.rows * COLUMNS


@jit
def _add(values: _Values, codes: _Integers, at: int, scale: Any, share: Any, shape: Shape) -> None:
    """Decode the block starting at `codes[at]`, and add it times `share` to `values`."""
    offsets = shape.offsets
    multiples = shape.multiples
    start = _band_start(scale, shape)
    factor = scale * np.float32(share)
    # Code 0 is not special-cased, because the CPU could not predict that branch.
    for column in range(min(COLUMNS, len(values) - start)):
        code = np.uint16(codes[np.uint64(at + column)])
        values[np.uint64(start + offsets[code] + column)] += multiples[code] * factor


@jit
def _find_keys(values: _Values, keys: _Integers) -> None:
    """Find each column's largest magnitude, and write it to `keys` packed with its row index."""
    # A key has the magnitude in its high bits and the row in its low ones. So one maximum of
    # integers finds both, and that loop vectorizes.
    keys[:] = 0
    for row in range(len(values) // COLUMNS):
        first = np.uint64(row * COLUMNS)
        row_number = np.int32(row)
        for column in range(COLUMNS):
            bits = magnitude(values[first + np.uint64(column)])
            keys[column] = max(keys[column], np.int32(np.int32(bits | MOST_HEIGHT) - row_number))


@jit
def _encode_block(
    values: _Values, shape: Shape, keys: _Integers, picked: Floats, codes: _Integers
) -> Any:
    """Encode a full block into `codes` and return its scale; `keys` and `picked` are scratch."""
    levels = shape.levels
    _find_keys(values, keys)
    band = 0
    if shape.band_bits:
        band = (MOST_HEIGHT - (keys.max() & MOST_HEIGHT)) // shape.rows
        values = values[band * shape.rows * COLUMNS : (band + 1) * shape.rows * COLUMNS]
        _find_keys(values, keys)
    for column in range(COLUMNS):
        keys[column] = MOST_HEIGHT - (keys[column] & MOST_HEIGHT)  # Now it is the row.
        picked[column] = values[np.uint64(keys[column] * COLUMNS + column)]

    largest_bits = np.int32(0)
    for column in range(COLUMNS):
        largest_bits = max(largest_bits, magnitude(picked[column]))
    largest = np.int32(largest_bits).view(np.float32)
    top = np.float32(levels + _ROUNDING_MARGIN)
    for column in range(COLUMNS):
        exact = abs(picked[column]) / largest * top + np.float32(0.5)
        multiple = np.int32(exact if exact >= 1 else np.float32(0))  # It may be NaN.
        code = 2 * (keys[column] * levels + multiple) - 1 + (picked[column] < 0)
        codes[column] = code if multiple else 0
        keys[column] = multiple

    # Fit the scale to these multiples by least squares.
    products = np.float32(0)
    squares = 0
    for column in range(COLUMNS):
        products += np.float32(keys[column]) * abs(picked[column])
        squares += keys[column] * keys[column]
    scale = np.float32(products / np.float32(max(squares, 1)))
    return np.int32(scale.view(np.int32) & ~shape.band_bits | band).view(np.float32)
