"""How `trickle` compresses a step: top-k sparsification by columns, and quantization to a byte.

A vector is cut into blocks of G rows and 64 columns. Of each column, the element with the largest
magnitude is sent, as a whole multiple of the block's scale:

    code = 0                                         nothing
    code = 1 + 2 (row L + |multiple| - 1) + sign     with 1 <= |multiple| <= L = 127 // G

So a small G leaves more bits for the value. From G = 128 on, a code has two bytes. The scale is
fitted by least squares, so subtracting a message never makes a block longer. Zeros stay zeros.

With an overshoot, an element is not sent again while it is in flight. Otherwise a weight that the
script or a steep loss holds in place would swing between the workers, further each time.

`advance` has all the arithmetic of a step. On CPUs it is one compiled pass, block by block in the
cache. GPUs and 16-bit weights get the same from operations of torch. Both ways decode a message to
bitwise identical values, which keeps the common weights equal on all workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from arignote.base.jit import Floats, jit, magnitude
from arignote.base.lazy import torch

COLUMNS = 64
MOST_HEIGHT = 8191
"""While the largest element of a column is sought, its row takes the low 13 bits of its key."""
_SCALE_BYTES = 4
_ROUNDING_MARGIN = 0.49
"""The largest element of a block is scaled to L plus this, which still rounds to L."""
_DECAY_LIMIT = 4.0
"""An element of the residual decays by at most so many times the size of its step."""
_CHUNK_ELEMENTS = 1 << 23
"""Torch's operations take so many elements at a time, which bounds their temporary memory."""

_Values: TypeAlias = npt.NDArray[Any]
"""Weights or their changes, in float32 or float64."""
_Integers: TypeAlias = npt.NDArray[Any]


class Coefficients(NamedTuple):
    """s, k and c of the formula in `__init__.py`."""

    stretch: float
    residual_decay: float
    overshoot: float


class Vectors(NamedTuple):
    """One worker's versions of some weights, all of which a step changes."""

    weights: torch.Tensor
    """The model's weights, after the optimizer's step."""
    before: torch.Tensor
    """What that step is measured from, in at least float32."""
    common: torch.Tensor
    """What the messages of all workers add up to."""


class Slots(NamedTuple):
    """The messages of a step, as rows of the buffer."""

    own: list[int]
    """This worker's messages that the common weights lack, from the oldest to the newest."""
    arrived: list[int]
    """The messages of all senders from the step of the oldest one, or none."""
    new: int
    """Where this step's message is to be written."""


def divide_up(dividend: int, divisor: int) -> int:
    """Return the quotient, rounded up."""
    return (dividend + divisor - 1) // divisor


class Code:
    """The code that sends one in `height` elements of some vectors.

    A message has `header_bytes` for the caller, the scales of all blocks, and then their codes.

    Args:
        lengths: the elements of each vector. Each vector begins a new block.
    """

    def __init__(self, height: int, lengths: Sequence[int], header_bytes: int = 0) -> None:
        self.height = height
        self._block_elements = height * COLUMNS
        if height < 128:
            self._dtype = torch.uint8
            self._levels = 127 // height
        else:
            self._dtype = torch.int16
            self._levels = min(127, 16383 // height)
        block_counts = [divide_up(length, self._block_elements) for length in lengths]
        codes_at = header_bytes + sum(block_counts) * _SCALE_BYTES
        self.message_bytes = codes_at + sum(block_counts) * COLUMNS * self._dtype.itemsize
        self._starts: list[tuple[int, int]] = []
        """The index of the first scale and of the first code of each vector."""
        scale_index = header_bytes // _SCALE_BYTES
        code_index = codes_at // self._dtype.itemsize
        for blocks in block_counts:
            self._starts.append((scale_index, code_index))
            scale_index += blocks
            code_index += blocks * COLUMNS
        self._tables_on: dict[torch.device, list[torch.Tensor]] = {}

    @cached_property
    def _tables(self) -> tuple[_Integers, Floats]:
        """For each code, where its row begins in a block, and the multiple that it stands for."""
        rest, sign = np.divmod(np.arange(2 * self.height * self._levels), 2)
        rows, level = np.divmod(rest, self._levels)
        # The code 0 comes first. It adds 0 to the first row.
        offsets = np.append(0, rows * COLUMNS)
        multiples = np.append(0, (level + 1) * (1 - 2 * sign))
        return offsets.astype(np.int32), multiples.astype(np.float32)

    def _parts(
        self, message: torch.Tensor, number: int, part: slice
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the scales (blocks,) and the codes (blocks, 64) for a part of vector `number`."""
        first = divide_up(part.start, self._block_elements)
        stop = divide_up(part.stop, self._block_elements)
        scales_at, codes_at = self._starts[number]
        scales = message.view(torch.float32)[scales_at + first : scales_at + stop]
        codes = message.view(self._dtype)[codes_at + first * COLUMNS : codes_at + stop * COLUMNS]
        return scales, codes.view(-1, COLUMNS)

    def add_(
        self, values: torch.Tensor, number: int, message: torch.Tensor, share: float, start: int = 0
    ) -> None:
        """Add `share` times a message to `values`, which are vector `number` from `start` on."""
        device = values.device
        if device not in self._tables_on:
            self._tables_on[device] = [torch.from_numpy(table).to(device) for table in self._tables]
        offsets, multiples = self._tables_on[device]
        scales, codes = self._parts(message, number, slice(start, start + len(values)))
        index = codes.to(device).long()
        changes = multiples[index] * (scales.to(device) * share)[:, None]
        block_starts = torch.arange(len(scales), device=device)[:, None] * self._block_elements
        places = block_starts + offsets[index] + torch.arange(COLUMNS, device=device)
        # The columns behind the end of a vector only have zeros, which may be added anywhere.
        places.clamp_(max=len(values) - 1)
        values.index_add_(0, places.flatten(), changes.flatten().to(values.dtype))

    def advance(
        self,
        number: int,
        vectors: Vectors,
        buffer: torch.Tensor,
        slots: Slots,
        coefficients: Coefficients,
        shares: Sequence[float],
    ) -> None:
        """Encode the step of vector `number`, and add the messages that have arrived.

        Args:
            buffer: messages as the rows of a matrix of bytes, on the CPU.
            shares: the weight of each sender in the mean.
        """
        if vectors.weights.is_cpu and vectors.weights.dtype == vectors.before.dtype:
            self._advance_compiled(number, vectors, buffer, slots, coefficients, shares)
            return
        chunk_elements = _CHUNK_ELEMENTS - _CHUNK_ELEMENTS % self._block_elements
        for start in range(0, len(vectors.weights), chunk_elements):
            chunk = Vectors(*(vector[start : start + chunk_elements] for vector in vectors))
            self._advance_with_torch(number, start, chunk, buffer, slots, coefficients, shares)

    def _advance_compiled(
        self,
        number: int,
        vectors: Vectors,
        buffer: torch.Tensor,
        slots: Slots,
        coefficients: Coefficients,
        shares: Sequence[float],
    ) -> None:
        # This module imports torch, which the launcher must not do when it reads the options.
        from arignote.replica.base import memory_of

        dtype = np.float32 if vectors.weights.dtype == torch.float32 else np.float64
        weights, before, common = (np.frombuffer(memory_of(vector), dtype) for vector in vectors)
        scales_at, codes_at = self._starts[number]
        offsets, multiples = self._tables
        _one_pass(
            weights,
            before,
            common,
            buffer.view(torch.float32).numpy(),
            buffer.view(self._dtype).numpy(),
            scales_at,
            codes_at,
            np.array(slots.own, np.int64),
            np.array(slots.arrived, np.int64),
            slots.new,
            np.array(coefficients, np.float32),
            np.array(shares, np.float32),
            offsets,
            multiples,
            self.height,
            self._levels,
        )

    def _advance_with_torch(
        self,
        number: int,
        start: int,
        chunk: Vectors,
        buffer: torch.Tensor,
        slots: Slots,
        coefficients: Coefficients,
        shares: Sequence[float],
    ) -> None:
        """Do what `_one_pass` does, for the elements of vector `number` from `start` on."""
        weights, before, common = chunk
        residual = before - common
        is_in_flight = torch.zeros_like(residual, dtype=torch.bool)
        for slot in slots.own:
            sent = torch.zeros_like(residual)
            self.add_(sent, number, buffer[slot], 1.0, start)
            residual.sub_(sent)
            is_in_flight.logical_or_(sent)

        step = step_of(weights, before)
        limit = step.abs().mul_(_DECAY_LIMIT)
        decay = (residual * coefficients.residual_decay).clamp_(-limit, limit)
        change = step.mul(coefficients.stretch - 1).sub_(decay)
        residual.add_(step).add_(change)

        if coefficients.overshoot > 1:
            residual.masked_fill_(is_in_flight, 0)
        scales, codes = self._parts(buffer[slots.new], number, slice(start, start + len(weights)))
        self._encode(residual, coefficients.overshoot, scales, codes)

        if slots.arrived:
            for slot, share in zip(slots.arrived, shares, strict=True):
                self.add_(common, number, buffer[slot], share, start)
                self.add_(change, number, buffer[slot], share, start)
            self.add_(change, number, buffer[slots.own[0]], -1.0, start)
        if weights.dtype != before.dtype:
            # Changes that are too small for 16 bits add up in the lower bits of `before`.
            change.add_(before - before.to(weights.dtype))
        torch.add(change, weights, out=before)
        weights.copy_(before)

    def _encode(
        self, values: torch.Tensor, overshoot: float, scales: torch.Tensor, codes: torch.Tensor
    ) -> None:
        """Write `scales` and `codes`, as `_encode_block` does for each block."""
        padding = -len(values) % self._block_elements
        padded = torch.nn.functional.pad(values.float(), (0, padding))
        blocks = padded.view(-1, self.height, COLUMNS)
        row_numbers = torch.arange(self.height, dtype=torch.int32, device=values.device)[:, None]
        keys = blocks.abs().view(torch.int32).bitwise_or_(MOST_HEIGHT).sub_(row_numbers)
        rows = MOST_HEIGHT - (keys.amax(1) & MOST_HEIGHT)
        picked = blocks.gather(1, rows[:, None].long())[:, 0]

        sizes = picked.abs()
        exact = sizes / sizes.amax(1, keepdim=True) * (self._levels + _ROUNDING_MARGIN)
        multiples = (exact + 0.5).floor().nan_to_num(0)
        fitted = (multiples * sizes).sum(1) / multiples.square().sum(1).clamp(min=1)
        numbers = 2 * (rows * self._levels + multiples) - 1 + (picked < 0)
        codes.copy_(numbers.mul_(multiples > 0).to(self._dtype))
        scales.copy_(fitted * overshoot)


def step_of(weights: torch.Tensor, before: torch.Tensor) -> torch.Tensor:
    """Return what the optimizer has added to `before`, which it saw in the dtype of `weights`."""
    return weights.to(before.dtype) - before.to(weights.dtype)


# The loops below use unsigned indexes, with which Numba leaves out its test for negative ones.


@jit
def _add(
    values: _Values, codes: _Integers, at: int, scale: float, offsets: _Integers, multiples: Floats
) -> None:
    """Add the block whose codes begin at `at` to `values`."""
    # There is no test for the code 0, which the processor could not predict.
    for column in range(min(COLUMNS, len(values))):
        code = np.uint16(codes[np.uint64(at + column)])
        values[np.uint64(offsets[code] + column)] += multiples[code] * scale


@jit
def _mask(values: _Values, codes: _Integers, at: int, offsets: _Integers) -> None:
    """Set the elements to 0 that the block whose codes begin at `at` has sent."""
    for column in range(COLUMNS):
        code = np.uint16(codes[np.uint64(at + column)])
        values[np.uint64(offsets[code] + column)] *= np.float32(code == 0)


@jit
def _encode_block(
    values: _Values, levels: int, keys: _Integers, picked: Floats, codes: _Integers
) -> Any:
    """Write the codes of a whole block, and return its scale; `keys` and `picked` are scratch."""
    # A key has the magnitude in its high bits and the row in its low ones. So one maximum of
    # integers finds both, and that loop vectorizes.
    keys[:] = 0
    for row in range(len(values) // COLUMNS):
        first = np.uint64(row * COLUMNS)
        row_number = np.int32(row)
        for column in range(COLUMNS):
            bits = magnitude(values[first + np.uint64(column)])
            keys[column] = max(keys[column], np.int32(np.int32(bits | MOST_HEIGHT) - row_number))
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
    return products / np.float32(max(squares, 1))


@jit
def _one_pass(
    all_weights: _Values,
    all_before: _Values,
    all_common: _Values,
    scales: Floats,
    codes: _Integers,
    scales_at: int,
    codes_at: int,
    own: _Integers,
    arrived: _Integers,
    new: int,
    coefficients: Floats,
    shares: Floats,
    offsets: _Integers,
    multiples: Floats,
    height: int,
    levels: int,
) -> None:
    """Make a step of the formula for one vector, in place and one block at a time.

    The weights get a `change`, instead of being summed anew from the common weights. So they keep
    their bits wherever the rule has nothing to add.

    Args:
        all_weights: `Vectors.weights`, of shape (elements,).
        all_before: `Vectors.before`, which ends equal to the weights.
        all_common: `Vectors.common`, whose weight decay is already done.
        scales: the buffer of messages as float32, with a row for each slot.
        codes: the same memory as uint8 or int16.
        scales_at: the index of this vector's first scale in a row of `scales`.
        codes_at: the index of its first code in a row of `codes`.
        own: `Slots.own`.
        arrived: `Slots.arrived`.
        new: `Slots.new`.
        coefficients: s, k and c.
        shares: the weight of each sender in the mean.
        offsets: for each code, where its row begins in a block.
        multiples: for each code, its signed multiple of the scale.
        height: G, the rows of a block.
        levels: L, the largest multiple.
    """
    extra_stretch = coefficients[0] - np.float32(1)
    residual_decay = coefficients[1]
    overshoot = coefficients[2]
    size = height * COLUMNS
    residual = np.zeros(size, all_before.dtype)
    change = np.zeros_like(residual)
    keys = np.zeros(COLUMNS, np.int32)
    picked = np.zeros(COLUMNS, np.float32)
    for block in range((len(all_weights) + size - 1) // size):
        part = slice(block * size, (block + 1) * size)
        weights = all_weights[part]
        before = all_before[part]
        common = all_common[part]
        scale_at = scales_at + block
        at = codes_at + block * COLUMNS

        # The residual is not stored. It is what neither the common weights nor a message has.
        for i in range(len(weights)):
            residual[i] = before[i] - common[i]
        for slot in own:
            _add(residual, codes[slot], at, -scales[slot, scale_at], offsets, multiples)

        # Stretch the step, and let the residual decay.
        for i in range(len(weights)):
            step = weights[i] - before[i]
            limit = np.float32(_DECAY_LIMIT) * abs(step)
            decay = min(max(residual_decay * residual[i], -limit), limit)
            change[i] = extra_stretch * step - decay
            residual[i] = residual[i] + step + change[i]
        residual[len(weights) :] = 0  # The last block may be short.

        if overshoot > 1:
            for slot in own:
                _mask(residual, codes[slot], at, offsets)
        scale = _encode_block(residual, levels, keys, picked, codes[new, at : at + COLUMNS])
        scales[new, scale_at] = scale * overshoot

        # The mean of the messages that have arrived takes the place of this worker's own.
        for sender, slot in enumerate(arrived):
            scale = scales[slot, scale_at] * shares[sender]
            _add(common, codes[slot], at, scale, offsets, multiples)
            _add(change, codes[slot], at, scale, offsets, multiples)
        if len(arrived):
            _add(change, codes[own[0]], at, -scales[own[0], scale_at], offsets, multiples)

        for i in range(len(weights)):
            change[i] += weights[i]
        for i in range(len(weights)):
            weights[i] = change[i]
            before[i] = change[i]
