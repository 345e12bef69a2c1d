"""The `onebit` codec: sign compression with per-block scales and error feedback.

    u = x + e                             e: error of the last round
    s = mean|u|                           over a block of 1024
    decoded = s sign(u),  e <- u - decoded

EF-signSGD (Karimireddy et al. 2019, arXiv 1901.09847), with error feedback on both sides as in
1-bit Adam (Tang et al. 2021, arXiv 2102.02888): workers for their own values, owners for the
means. Two differences: there is a scale per block, so layers with large gradients do not dominate
those with small ones; and sign(0) is +1, which error feedback corrects.

A block whose scale is not finite decodes to NaN, and its error is reset to zero.

Bit b of a block's word w is the sign of element b W + w, where W is the number of words in the
block. So a loop over w packs W elements at once, and vectorizes. Indices are unsigned, because
the check for negative ones would prevent that.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from arignote.base.jit import Floats, jit
from arignote.base.lazy import torch
from arignote.exchange.base import BlockCodec

BLOCK = 1024
LANES = 64
SHARE = np.float32(1 / BLOCK)
SIGN = np.uint32(0x80000000)


@jit
def add_error(values: Floats, error: Floats, lanes: Floats) -> Any:
    """Add one block of `values` to `error` in place, and return the mean magnitude of the result.

    The sum uses 64 lanes, which fixes the order of summation, and divides by the block size first,
    so that it cannot overflow if the mean fits into float32.
    """
    lanes[:] = 0
    full = values.size // LANES * LANES
    for start in range(0, full, LANES):
        for lane in range(LANES):
            both = values[start + lane] + error[start + lane]
            error[start + lane] = both
            lanes[lane] += abs(both) * SHARE
    for j in range(full, values.size):
        both = values[j] + error[j]
        error[j] = both
        lanes[j - full] += abs(both) * SHARE
    width = LANES // 2
    while width:
        for lane in range(width):
            lanes[lane] += lanes[lane + width]
        width //= 2
    return lanes[0] * np.float32(BLOCK / values.size)


@jit
def pack(error: Floats, scale: np.float32, words: Any) -> None:
    """Pack the signs of one block into `words`, and subtract the quantized values from `error`."""
    words[:] = 0
    size, count = np.float32(scale).view(np.uint32), words.size
    for bit in range(32):
        shift = np.uint32((31 - bit) & 31)
        for w in range(min(count, error.size - bit * count)):
            j = np.uint64(bit * count + w)
            sign = np.uint32(np.float32(error[j]).view(np.uint32) & SIGN)
            error[j] -= np.uint32(size | sign).view(np.float32)
            words[w] = np.uint32(words[w] | np.uint32(sign >> shift))


@jit
def unpack(words: Any, scale: np.float32, values: Floats) -> None:
    """Unpack one block of sign bits from `words` into `values`, as `+scale` or `-scale`."""
    size, count = np.float32(scale).view(np.uint32), words.size
    for bit in range(32):
        shift = np.uint32((31 - bit) & 31)
        for w in range(min(count, values.size - bit * count)):
            sign = np.uint32(np.uint32(words[w] << shift) & SIGN)
            values[np.uint64(bit * count + w)] = np.uint32(size | sign).view(np.float32)


@jit
def encode(values: Floats, error: Floats, wire: Any) -> None:
    """Encode `values + error` into `wire` as per-block scales and sign bits, and update `error`."""
    border = 4 * -(-values.size // BLOCK)
    scales, words = wire[:border].view(np.float32), wire[border:].view(np.uint32)
    lanes = np.empty(LANES, np.float32)
    for block in range(scales.size):
        start, stop = block * BLOCK, min(values.size, block * BLOCK + BLOCK)
        part = words[start // 32 : -(-stop // 32)]
        scale = add_error(values[start:stop], error[start:stop], lanes)
        if np.isfinite(scale):
            pack(error[start:stop], scale, part)
        else:
            scale = np.float32(np.nan)
            part[:] = 0
            error[start:stop] = 0
        scales[block] = scale


@jit
def decode(wire: Any, values: Floats) -> None:
    """Decode the per-block scales and sign bits in `wire` into float32 `values`."""
    border = 4 * -(-values.size // BLOCK)
    scales, words = wire[:border].view(np.float32), wire[border:].view(np.uint32)
    for block in range(scales.size):
        start, stop = block * BLOCK, min(values.size, block * BLOCK + BLOCK)
        unpack(words[start // 32 : -(-stop // 32)], scales[block], values[start:stop])


class OneBit(BlockCodec):
    """A codec that sends one sign bit per element and one scale per block, with error feedback."""

    name = "onebit"
    block = BLOCK
    chunk = 7 << 16  # 59 kB: TCP in Open MPI sends messages of up to 64 KiB without a handshake.
    bits = 1
    worker_rows = 1
    owner_rows = 1

    def encode(
        self, values: torch.Tensor, wire: torch.Tensor, state: torch.Tensor, seed: int
    ) -> None:
        encode(values.numpy(), state[0].numpy(), wire.numpy())

    def decode(self, wire: torch.Tensor, values: torch.Tensor) -> None:
        decode(wire.numpy(), values.numpy())
