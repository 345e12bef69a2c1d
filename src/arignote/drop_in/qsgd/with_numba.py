"""A Numba implementation of the gradient codec in `codec.py`, for CPUs."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from arignote.base import precompile
from arignote.base.jit import Floats, jit, magnitude
from arignote.drop_in.qsgd.codec import (
    BLOCK,
    INFINITY,
    LARGEST_SCALE,
    LEAST_SCALE,
    MIXERS,
    NAN_SCALE,
    SCALE_BYTES,
    QuantizingCodec,
)

_HALF = BLOCK // 2
# Numba widens integers to 64 bits unless each result is cast, which halves the speed.
_f32: Any = np.float32
_i32: Any = np.int32
_u32: Any = np.uint32


class NumbaCodec(QuantizingCodec):
    """A gradient quantization codec for CPU tensors, compiled with Numba."""

    def __init__(self, bits: int) -> None:
        super().__init__(bits)
        precompile.wait_for(__name__)

    def encode(self, values: Tensor, rows: int, seed: int, out: Tensor | None = None) -> Tensor:
        message = self._message(rows, values, out)
        _encode(values.float().numpy(), seed, self.highest, message.numpy())
        return message

    def decode(self, messages: Tensor, out: Tensor) -> None:
        total = out.float()
        _decode(messages.numpy(), self.highest, total.numpy())
        if total is not out:
            out.copy_(total)


def compile_loops() -> None:
    """Compile the Numba loops by running them on a small input; see `base/precompile.py`."""
    code, values = NumbaCodec(4), torch.zeros(2 * BLOCK, dtype=torch.float32, device="cpu")
    code.decode(code.encode(values, 2, 0)[None], values)


@jit
def _encode(values: Floats, seed: int, highest: int, message: Any) -> None:
    whole = len(values) // BLOCK
    _encode_blocks(values[: whole * BLOCK].reshape(whole, BLOCK), 0, seed, highest, message)
    rest = np.zeros((len(message) - whole, BLOCK), np.float32)
    for j in range(len(values) - whole * BLOCK):
        rest[0, j] = values[whole * BLOCK + j]
    _encode_blocks(rest, whole, seed, highest, message[whole:])


@jit
def _encode_blocks(blocks: Floats, first_row: int, seed: int, highest: int, message: Any) -> None:
    h = _f32(highest)
    digits = np.empty(BLOCK, np.int32)
    for row in range(len(blocks)):
        largest = _i32(0)
        for j in range(BLOCK):
            largest = max(largest, magnitude(blocks[row, j]))
        if largest < INFINITY:
            scale = min(max((largest + 0xFFFF) >> 16, LEAST_SCALE), LARGEST_SCALE)
            factor = h * h / _i32(scale << 16).view(np.float32)
            first = _u32((first_row + row) * BLOCK + (largest ^ seed))
            for j in range(BLOCK):
                size = min(abs(blocks[row, j]) * factor, h * h)
                k = np.floor(np.sqrt(size))
                k += _f32(_noise(_u32(first + _u32(j))) * (k + k + _f32(1)) + k * k < size)
                digits[j] = _i32(h - k if blocks[row, j] < 0 else h + k)
        else:
            scale = NAN_SCALE
            for j in range(BLOCK):
                digits[j] = highest
        message[row, 0] = scale & 255
        message[row, 1] = scale >> 8
        if highest == 7:
            for j in range(_HALF):
                message[row, SCALE_BYTES + j] = digits[j] | digits[j + _HALF] << 4
        else:
            for j in range(BLOCK):
                message[row, SCALE_BYTES + j] = digits[j]


@jit
def _noise(position: Any) -> Any:
    bits = _u32(position * _u32(MIXERS[0]))
    bits = _u32(_u32(bits ^ bits >> _u32(16)) * _u32(MIXERS[1]))
    bits = _u32(_u32(bits ^ bits >> _u32(16)) * _u32(MIXERS[2]))
    return _f32(_i32(bits >> _u32(8))) * _f32(2.0**-24)


@jit
def _decode(messages: Any, highest: int, out: Floats) -> None:
    h = _f32(highest)
    step = _f32(1 / (highest * highest))
    total = np.empty(BLOCK, np.float32)
    for row in range((len(out) + BLOCK - 1) // BLOCK):
        total[:] = 0
        for sender in range(len(messages)):
            scale = messages[sender, row, 0] | _i32(messages[sender, row, 1]) << 8
            unit = _i32(scale << 16).view(np.float32) * step
            if highest == 7:
                for j in range(_HALF):
                    digits = _i32(messages[sender, row, SCALE_BYTES + j])
                    low = _f32(_i32(digits & 15)) - h
                    high = _f32(_i32(digits >> 4)) - h
                    total[j] += unit * (low * abs(low))
                    total[j + _HALF] += unit * (high * abs(high))
            else:
                for j in range(BLOCK):
                    k = _f32(_i32(messages[sender, row, SCALE_BYTES + j])) - h
                    total[j] += unit * (k * abs(k))
        block = out[row * BLOCK : (row + 1) * BLOCK]
        for j in range(len(block)):
            block[j] = total[j]
