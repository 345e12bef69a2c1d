"""An example of a custom codec: 8-bit floating point, with one scale per block of 256 elements.

    s = max|x| / 448                over a block; 448 is the largest float8_e4m3fn
    decoded = s float8(x / s),      |decoded - x| <= 2^-4 |x| for all but the smallest x

$ arignote train digits-cnn -n 2 --exchange asa:examples/float8.py:Float8
"""

import torch
import torch.nn.functional as F

from arignote.exchange.base import BlockCodec

FLOAT8 = torch.float8_e4m3fn


class Float8(BlockCodec):
    """A float8 codec that sends one byte per element and a four-byte scale per block."""

    name = "float8"
    block = 256
    bits = 8

    def encode(self, values, wire, state, seed):
        """Divide each block by its scale, and quantize the result to float8."""
        scales, floats = self.parts(wire, len(values))
        blocks = F.pad(values, (0, -len(values) % self.block)).view(-1, self.block)
        scales.copy_((blocks.abs().amax(1) / 448).clamp(min=1e-38))
        floats.view(FLOAT8).copy_((blocks / scales[:, None]).flatten()[: len(values)])

    def decode(self, wire, values):
        """Dequantize the float8 values by multiplying each block by its scale."""
        scales, floats = self.parts(wire, len(values))
        values.copy_(floats.view(FLOAT8))
        values.mul_(scales.repeat_interleave(self.block)[: len(values)])
