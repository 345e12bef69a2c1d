"""The `fp16` codec: half precision, with a power-of-two scale per block to prevent overflow.

    s = 2^(14 - floor(log2 max|x|))       over a block of 1024
    wire = half(s x), 1/s

Both multiplications are exact, so |decoded - x| <= 2^-11 |x| for all x down to 2^-28 of the block's
maximum; smaller values lose digits and finally become zero. Without the scale, gradients below 6e-8
would vanish and values above 65504 would overflow, as in Theano-MPI's `asa16`. Blocks with NaN or
infinity are sent with s = 1, so their other values above 65504 become infinite. In any block,
values that round to 2^128 become infinite.

The conversion uses integer arithmetic (after Marat Dukhan's FP16 library), which vectorizes on any
machine, even without half-precision instructions.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from arignote.base.jit import Floats, jit, largest_magnitude
from arignote.base.lazy import torch
from arignote.exchange.base import BlockCodec

BLOCK = 1024
UP = np.float32(2.0**112)
DOWN = np.float32(2.0**-110)
SHRINK = np.float32(2.0**-112)


@jit
def to_halves(values: Floats, scale: np.float32, halves: Any) -> None:
    """Convert `scale * values` to float16 bit patterns in `halves`, rounding to nearest even."""
    for j in range(values.size):
        value = np.float32(values[j] * scale)
        bits = value.view(np.uint32)
        twice = np.uint32(bits << np.uint32(1))
        # Adding 2^(exponent + 13) makes the hardware round the fraction to 10 bits.
        exponent = max(np.uint32(twice & np.uint32(0xFF000000)), np.uint32(0x71000000))
        magic = np.uint32((exponent >> np.uint32(1)) + np.uint32(0x07800000)).view(np.float32)
        rounded = np.float32(magic + (abs(value) * UP) * DOWN).view(np.uint32)
        half = ((rounded >> np.uint32(13)) & np.uint32(0x7C00)) + (rounded & np.uint32(0xFFF))
        half = np.uint32(0x7E00) if twice > np.uint32(0xFF000000) else np.uint32(half)
        halves[j] = np.uint16(((bits >> np.uint32(16)) & np.uint32(0x8000)) | half)


@jit
def from_halves(halves: Any, factor: np.float32, values: Floats) -> None:
    """Convert the float16 bit patterns in `halves` to float32 `values`, scaled by `factor`."""
    for j in range(values.size):
        bits = np.uint32(np.uint32(halves[j]) << np.uint32(16))
        twice = np.uint32(bits << np.uint32(1))
        normal = np.uint32((twice >> np.uint32(4)) + np.uint32(0x70000000)).view(np.float32)
        small = np.uint32((twice >> np.uint32(17)) | np.uint32(0x3F000000)).view(np.float32)
        is_small = twice < np.uint32(0x08000000)
        size = np.float32(small - np.float32(0.5) if is_small else normal * SHRINK)
        signed = np.uint32((bits & np.uint32(0x80000000)) | size.view(np.uint32))
        values[j] = signed.view(np.float32) * factor


@jit
def encode(values: Floats, wire: Any) -> None:
    """Encode `values` into `wire` as per-block inverse scales, followed by float16 values."""
    border = 4 * -(-values.size // BLOCK)
    factors, halves = wire[:border].view(np.float32), wire[border:].view(np.uint16)
    halves[values.size :] = 0
    for block in range(factors.size):
        start, stop = block * BLOCK, min(values.size, block * BLOCK + BLOCK)
        largest = largest_magnitude(values[start:stop])
        exponent = np.int32(largest >> 23)
        # 2^126 at most, so that 1/s is a normal number; NaN and infinity have exponent 255.
        bits = np.int32(min(np.int32(268) - exponent, np.int32(253)) << 23)
        scale = np.float32(1) if exponent == 255 else bits.view(np.float32)
        factors[block] = np.float32(1) / scale
        to_halves(values[start:stop], scale, halves[start:stop])


@jit
def decode(wire: Any, values: Floats) -> None:
    """Decode the scaled float16 blocks in `wire` into float32 `values`."""
    border = 4 * -(-values.size // BLOCK)
    factors, halves = wire[:border].view(np.float32), wire[border:].view(np.uint16)
    for block in range(factors.size):
        start, stop = block * BLOCK, min(values.size, block * BLOCK + BLOCK)
        from_halves(halves[start:stop], factors[block], values[start:stop])


def _blocks(values: torch.Tensor) -> torch.Tensor:
    """Return `values` as (blocks, BLOCK), padded with zeros."""
    return torch.nn.functional.pad(values, (0, -len(values) % BLOCK)).view(-1, BLOCK)


def encode_with_torch(values: torch.Tensor, factors: torch.Tensor, halves: torch.Tensor) -> None:
    """Encode `values` as scaled float16 blocks, using PyTorch operations on any device."""
    blocks = _blocks(values)
    exponents = (blocks.view(torch.int32) & 0x7FFFFFFF).amax(1) >> 23
    scales = ((268 - exponents).clamp_(max=253) << 23).view(torch.float32)
    scales.masked_fill_(exponents == 255, 1)
    torch.reciprocal(scales, out=factors)
    halves.copy_((blocks * scales[:, None]).view(-1)[: len(values)])


class FP16(BlockCodec):
    """A codec that sends float16 values, with one float32 scale per block to prevent overflow."""

    name = "fp16"
    carries_weights = True
    block = BLOCK
    bits = 16

    def encode(
        self, values: torch.Tensor, wire: torch.Tensor, state: torch.Tensor, seed: int
    ) -> None:
        if values.is_cpu:
            encode(values.numpy(), wire.numpy())
        else:
            factors, halves = self.parts(wire.zero_(), len(values))
            encode_with_torch(values, factors, halves.view(torch.float16))

    def decode(self, wire: torch.Tensor, values: torch.Tensor) -> None:
        if values.is_cpu:
            decode(wire.numpy(), values.numpy())
        else:
            factors, halves = self.parts(wire, len(values))
            blocks = _blocks(halves.view(torch.float16)) * factors[:, None]
            values.copy_(blocks.view(-1)[: len(values)])
