"""The `int8` codec: 8-bit quantization with per-block scales and unbiased stochastic rounding.

    s = max|x| / 127                      over a block of 512
    q = floor(x/s) + [u < x/s - floor(x/s)],  u uniform in [0, 1)
    decoded = s q,  E[decoded] = x,  |decoded - x| < s

QSGD (Alistarh et al. 2017, arXiv 1610.02132), with two differences: the scale is the block's
largest magnitude, not its 2-norm, so no level is wasted; and u is a hash of (seed, index), so
rounds are reproducible and the loop vectorizes. It needs no error feedback, since it is unbiased.

A block with NaN or infinity decodes to NaN, and one with all magnitudes below 1.5e-36 to zero.
float32's largest numbers may decode to infinity.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from arignote.base.jit import Floats, jit, largest_magnitude
from arignote.base.lazy import torch
from arignote.exchange.base import BlockCodec

BLOCK = 512
LEVELS = np.float32(127)
STEP = np.float32(2.0**-24)
INFINITY = np.int32(0x7F800000)


@jit
def hashed(index: Any, key: np.uint32) -> Any:
    """Hash an index and a key into 32 pseudorandom bits (Chris Wellons' lowbias32)."""
    bits = np.uint32(np.uint32(index) ^ key)
    bits = np.uint32((bits ^ np.uint32(bits >> np.uint32(16))) * np.uint32(0x7FEB352D))
    bits = np.uint32((bits ^ np.uint32(bits >> np.uint32(15))) * np.uint32(0x846CA68B))
    return np.uint32(bits ^ np.uint32(bits >> np.uint32(16)))


@jit
def quantize(values: Floats, inverse: np.float32, first: int, key: np.uint32, levels: Any) -> None:
    """Stochastically round `values * inverse` to int8 `levels`.

    `first` is the index of `values[0]` in the whole message, and seeds the rounding with `key`.
    """
    for j in range(values.size):
        chance = np.float32(np.int32(hashed(first + j, key) >> np.uint32(8))) * STEP
        level = min(max(values[j] * inverse, -LEVELS), LEVELS)
        below = np.floor(level)
        levels[j] = np.int8(np.int32(below) + np.int32(chance < level - below))


@jit
def encode(values: Floats, wire: Any, key: np.uint32) -> None:
    """Quantize `values` into `wire` as per-block scales, followed by int8 values."""
    border = 4 * -(-values.size // BLOCK)
    scales, levels = wire[:border].view(np.float32), wire[border:].view(np.int8)
    levels[values.size :] = 0
    for block in range(scales.size):
        start, stop = block * BLOCK, min(values.size, block * BLOCK + BLOCK)
        largest = largest_magnitude(values[start:stop])
        scale = np.float32(np.int32(largest).view(np.float32) / LEVELS)
        inverse = np.float32(1) / scale
        if largest >= INFINITY:
            scale = np.float32(np.nan)
        elif not np.isfinite(inverse):
            scale = np.float32(0)
        scales[block] = scale
        if scale > 0:
            quantize(values[start:stop], inverse, start, key, levels[start:stop])
        else:
            levels[start:stop] = 0


@jit
def decode(wire: Any, values: Floats) -> None:
    """Dequantize the int8 blocks in `wire` into float32 `values`."""
    border = 4 * -(-values.size // BLOCK)
    scales, levels = wire[:border].view(np.float32), wire[border:].view(np.int8)
    for block in range(scales.size):
        start, stop = block * BLOCK, min(values.size, block * BLOCK + BLOCK)
        part, scale = values[start:stop], scales[block]
        for j, level in enumerate(levels[start:stop]):
            part[j] = np.float32(level) * scale


class INT8(BlockCodec):
    """A codec that stochastically quantizes values to int8, with one float32 scale per block."""

    name = "int8"
    block = BLOCK
    bits = 8

    def encode(
        self, values: torch.Tensor, wire: torch.Tensor, state: torch.Tensor, seed: int
    ) -> None:
        key = np.uint32((seed ^ (seed >> 32)) * 0x9E3779B1 & 0xFFFFFFFF)
        encode(values.numpy(), wire.numpy(), key)

    def decode(self, wire: torch.Tensor, values: torch.Tensor) -> None:
        decode(wire.numpy(), values.numpy())
