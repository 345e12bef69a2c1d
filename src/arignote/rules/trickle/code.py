"""How `trickle` turns a step into a message: one of every G elements, in one byte.

A vector is cut into blocks of G rows and 64 columns. Of each column, the element with the largest
magnitude is sent, as a whole multiple of the block's unit:

    code = 0                                         nothing
    code = 1 + 2 (row L + |multiple| - 1) + sign     with 1 <= |multiple| <= L = 127 // G

So a small G leaves more bits for the value. From G = 128 on, a code has two bytes. The unit is
fitted by least squares, so subtracting a message never makes a block longer. Zeros stay zeros.

With an overshoot, an element is not sent again while it is under way. Otherwise a weight that the
script or a steep loss holds in place would swing between the workers, further each time.

`advance` has all the arithmetic of a step. On CPUs it is one compiled pass, block by block in the
cache. GPUs and 16-bit weights get the same from operations of torch. Both ways decode a message to
the same bits, which keeps the common weights equal on all workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from arignote.base.jit import jit, magnitude
from arignote.base.lazy import torch

COLUMNS = 64
MOST_HEIGHT = 8191
"""While the largest element of a column is sought, its row takes the low 13 bits of its key."""
_UNIT_BYTES = 4
_ROUNDING_MARGIN = 0.49
_FADING_LIMIT = 4.0
"""An element of the residual fades by at most so many times the size of its step."""
_CHUNK_ELEMENTS = 1 << 23
"""Torch's operations take so many elements at a time, which bounds their temporary memory."""


class Factors(NamedTuple):
    """The numbers of a step; the formula in `__init__.py` names them."""

    stretch: float
    fading: float
    overshoot: float


class Vectors(NamedTuple):
    """One worker's versions of some weights, all of which a step changes."""

    weights: torch.Tensor
    """Those of the model, after the optimizer's step."""
    before: torch.Tensor
    """What that step is measured from, in at least float32."""
    common: torch.Tensor
    """What the messages of all workers add up to."""


class Slots(NamedTuple):
    """The messages of a step, as rows of the wire."""

    own: list[int]
    """This worker's messages that the common weights lack, from the oldest to the newest."""
    arrived: list[int]
    """The messages of all senders from the step of the oldest one, or none."""
    new: int


class Code:
    """The code that sends one in `height` elements of some vectors.

    A message has `header_bytes` for the caller, the units of all blocks, and then their codes.

    Args:
        lengths: of the vectors. Each begins a new block.
    """

    def __init__(self, height: int, lengths: Sequence[int], header_bytes: int = 0) -> None:
        self.height = height
        self._dtype = torch.uint8 if height < 128 else torch.int16
        self._levels = min(127, (127 if height < 128 else 16383) // height)
        counts = [-(-length // (height * COLUMNS)) for length in lengths]
        *firsts, blocks = accumulate(counts, initial=0)
        codes_at = header_bytes + blocks * _UNIT_BYTES
        self.message_bytes = codes_at + blocks * COLUMNS * self._dtype.itemsize
        first_unit, first_code = header_bytes // _UNIT_BYTES, codes_at // self._dtype.itemsize
        self._starts = [(first_unit + first, first_code + first * COLUMNS) for first in firsts]
        """Where the units and the codes of each vector begin."""
        self._tables_on: dict[torch.device, list[torch.Tensor]] = {}

    @cached_property
    def _tables(self) -> tuple[Any, Any]:
        """For each code, where its row begins in a block, and the multiple that it stands for."""
        rest, sign = np.divmod(np.arange(2 * self.height * self._levels), 2)
        rows, level = np.divmod(rest, self._levels)
        offsets, multiples = rows * COLUMNS, (level + 1) * (1 - 2 * sign)
        return np.append(0, offsets).astype(np.int32), np.append(0, multiples).astype(np.float32)

    def _parts(self, message: torch.Tensor, number: int, part: slice) -> list[torch.Tensor]:
        """Return the units (blocks,) and the codes (blocks, 64) for a part of vector `number`."""
        first, stop = (-(-end // (self.height * COLUMNS)) for end in (part.start, part.stop))
        units_at, codes_at = self._starts[number]
        units = message.view(torch.float32)[units_at + first : units_at + stop]
        codes = message.view(self._dtype)[codes_at + first * COLUMNS : codes_at + stop * COLUMNS]
        return [units, codes.view(-1, COLUMNS)]

    def add_(
        self, values: torch.Tensor, number: int, message: torch.Tensor, share: float, start: int = 0
    ) -> None:
        """Add `share` times a message to `values`, which are vector `number` from `start` on."""
        device, part = values.device, slice(start, start + len(values))
        if device not in self._tables_on:
            self._tables_on[device] = [torch.from_numpy(table).to(device) for table in self._tables]
        offsets, multiples = self._tables_on[device]
        units, codes = (tensor.to(device) for tensor in self._parts(message, number, part))
        index = codes.long()
        changes = multiples[index] * (units * share)[:, None]
        blocks = torch.arange(len(units), device=device)[:, None] * (self.height * COLUMNS)
        places = blocks + offsets[index] + torch.arange(COLUMNS, device=device)
        # The columns behind the end of a vector only have zeros.
        places.clamp_(max=len(values) - 1)
        values.index_add_(0, places.flatten(), changes.flatten().to(values.dtype))

    def advance(
        self,
        number: int,
        vectors: Vectors,
        wire: torch.Tensor,
        slots: Slots,
        factors: Factors,
        shares: Sequence[float],
    ) -> None:
        """Encode the step of vector `number`, and add the messages that have arrived.

        Args:
            wire: messages as the rows of a matrix of bytes, on the CPU.
            shares: the weight of each sender in the mean.
        """
        weights, before, _ = vectors
        if weights.is_cpu and weights.dtype == before.dtype:
            from arignote.replica.base import memory_of

            dtype = np.float32 if weights.dtype == torch.float32 else np.float64
            _one_pass(
                *(np.frombuffer(memory_of(vector), dtype) for vector in vectors),
                *(wire.view(dtype).numpy() for dtype in (torch.float32, self._dtype)),
                *self._starts[number],
                *(np.array(some, np.int64) for some in (slots.own, slots.arrived)),
                slots.new,
                *(np.array(numbers, np.float32) for numbers in (factors, shares)),
                *self._tables,
                self.height,
                self._levels,
            )
            return
        chunk = _CHUNK_ELEMENTS - _CHUNK_ELEMENTS % (self.height * COLUMNS)
        for start in range(0, len(weights), chunk):
            now, old, common = (vector[start : start + chunk] for vector in vectors)
            unsent = old - common
            is_under_way = torch.zeros_like(unsent, dtype=torch.bool)
            for row in slots.own:
                sent = torch.zeros_like(unsent)
                self.add_(sent, number, wire[row], 1.0, start)
                unsent.sub_(sent)
                is_under_way.logical_or_(sent)
            step = step_of(now, old)
            limit = step.abs().mul_(_FADING_LIMIT)
            faded = (unsent * factors.fading).clamp_(-limit, limit)
            change = step.mul(factors.stretch - 1).sub_(faded)
            unsent.add_(step).add_(change)
            units, codes = self._parts(wire[slots.new], number, slice(start, start + len(now)))
            free = unsent.masked_fill(is_under_way, 0) if factors.overshoot > 1 else unsent
            self._encode(free, factors.overshoot, units, codes)
            for row, share in zip(slots.arrived, shares, strict=False):
                self.add_(common, number, wire[row], share, start)
                self.add_(change, number, wire[row], share, start)
            if slots.arrived:
                self.add_(change, number, wire[slots.own[0]], -1.0, start)
            if now.dtype != old.dtype:
                change.add_(old - old.to(now.dtype))
            now.copy_(torch.add(change, now, out=old))

    def _encode(
        self, values: torch.Tensor, overshoot: float, units: torch.Tensor, codes: torch.Tensor
    ) -> None:
        padded = torch.nn.functional.pad(
            values.float(), (0, -len(values) % (self.height * COLUMNS))
        )
        blocks = padded.view(-1, self.height, COLUMNS)
        marks = torch.arange(self.height, dtype=torch.int32, device=values.device)[:, None]
        keys = blocks.abs().view(torch.int32).bitwise_or_(MOST_HEIGHT).sub_(marks)
        rows = MOST_HEIGHT - (keys.amax(1) & MOST_HEIGHT)
        picked = blocks.gather(1, rows[:, None].long())[:, 0]
        sizes = picked.abs()
        exact = sizes / sizes.amax(1, keepdim=True) * (self._levels + _ROUNDING_MARGIN)
        multiples = (exact + 0.5).floor().nan_to_num(0)
        fitted = (multiples * sizes).sum(1) / multiples.square().sum(1).clamp(min=1)
        numbers = 2 * (rows * self._levels + multiples) - 1 + (picked < 0)
        codes.copy_(numbers.mul_(multiples > 0).to(self._dtype))
        units.copy_(fitted * overshoot)


def step_of(weights: torch.Tensor, before: torch.Tensor) -> torch.Tensor:
    """Return what the optimizer has added to `before`, which it saw in the dtype of `weights`."""
    return weights.to(before.dtype) - before.to(weights.dtype)


@jit
def _add(values: Any, codes: Any, at: int, unit: Any, offsets: Any, multiples: Any) -> None:
    """Add the block whose codes begin at `at` to `values`."""
    # There is no test for the code 0, which the processor could not predict.
    for column in range(min(COLUMNS, len(values))):
        code = np.uint16(codes[np.uint64(at + column)])
        values[np.uint64(offsets[code] + column)] += multiples[code] * unit


@jit
def _hide(values: Any, codes: Any, at: int, offsets: Any) -> None:
    """Set the elements to 0 that the block whose codes begin at `at` has sent."""
    for column in range(COLUMNS):
        code = np.uint16(codes[np.uint64(at + column)])
        values[np.uint64(offsets[code] + column)] *= np.float32(code == 0)


@jit
def _encode_block(values: Any, levels: int, keys: Any, picked: Any, codes: Any) -> Any:
    """Write the codes of a whole block, and return its unit."""
    keys[:] = 0
    for row in range(len(values) // COLUMNS):
        first, mark = np.uint64(row * COLUMNS), np.int32(row)
        for column in range(COLUMNS):
            bits = magnitude(values[first + np.uint64(column)])
            keys[column] = max(keys[column], np.int32(np.int32(bits | MOST_HEIGHT) - mark))
    largest_bits = np.int32(0)
    for column in range(COLUMNS):
        keys[column] = MOST_HEIGHT - (keys[column] & MOST_HEIGHT)
        picked[column] = values[np.uint64(keys[column] * COLUMNS + column)]
    for column in range(COLUMNS):
        largest_bits = max(largest_bits, magnitude(picked[column]))
    largest, top = np.int32(largest_bits).view(np.float32), np.float32(levels + _ROUNDING_MARGIN)
    for column in range(COLUMNS):
        exact = abs(picked[column]) / largest * top + np.float32(0.5)
        multiple = np.int32(exact if exact >= 1 else np.float32(0))  # It may be NaN.
        code = 2 * (keys[column] * levels + multiple) - 1 + (picked[column] < 0)
        codes[column] = code if multiple else 0
        keys[column] = multiple
    products, squares = np.float32(0), 0
    for column in range(COLUMNS):
        products += np.float32(keys[column]) * abs(picked[column])
        squares += keys[column] * keys[column]
    return products / np.float32(max(squares, 1))


@jit
def _one_pass(
    weights: Any,
    before: Any,
    common: Any,
    units: Any,
    codes: Any,
    units_at: int,
    codes_at: int,
    own: Any,
    arrived: Any,
    new: int,
    factors: Any,
    shares: Any,
    offsets: Any,
    multiples: Any,
    height: int,
    levels: int,
) -> None:
    extra, fading, overshoot = factors[0] - np.float32(1), factors[1], factors[2]
    size = height * COLUMNS
    unsent = np.zeros(size, before.dtype)
    change = np.zeros_like(unsent)
    free = np.zeros_like(unsent) if overshoot > 1 else unsent
    keys, picked = np.zeros(COLUMNS, np.int32), np.zeros(COLUMNS, np.float32)
    for block in range(-(-len(weights) // size)):
        part = slice(block * size, (block + 1) * size)
        now, old, shared = weights[part], before[part], common[part]
        unit_at, at = units_at + block, codes_at + block * COLUMNS
        for i in range(len(now)):
            unsent[i] = old[i] - shared[i]
        for row in own:
            _add(unsent, codes[row], at, -units[row, unit_at], offsets, multiples)
        for i in range(len(now)):
            step = now[i] - old[i]
            limit = np.float32(_FADING_LIMIT) * abs(step)
            change[i] = extra * step - min(max(fading * unsent[i], -limit), limit)
            unsent[i] = unsent[i] + step + change[i]
        unsent[len(now) :] = 0
        if overshoot > 1:
            for i in range(size):
                free[i] = unsent[i]
            for row in own:
                _hide(free, codes[row], at, offsets)
        unit = _encode_block(free, levels, keys, picked, codes[new, at : at + COLUMNS])
        units[new, unit_at] = unit * overshoot
        for sender, row in enumerate(arrived):
            unit = units[row, unit_at] * shares[sender]
            _add(shared, codes[row], at, unit, offsets, multiples)
            _add(change, codes[row], at, unit, offsets, multiples)
        if len(arrived):
            _add(change, codes[own[0]], at, -units[own[0], unit_at], offsets, multiples)
        for i in range(len(now)):
            change[i] += now[i]
        for i in range(len(now)):
            now[i] = old[i] = change[i]
