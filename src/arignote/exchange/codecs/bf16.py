"""The `bf16` codec, which rounds float32 values to bfloat16 (to nearest, ties to even).

    |decoded - x| <= 2^-8 |x|

bf16 has the range of float32, so no scale is needed. Values above its maximum (3.39e38) become
infinite, as in IEEE rounding. NaN stays NaN.
"""

from __future__ import annotations

from arignote.base.lazy import torch
from arignote.exchange.base import Codec


class BF16(Codec):
    """A codec that casts values to bfloat16, using two bytes per element."""

    name = "bf16"
    carries_weights = True

    def wire_bytes(self, elements: int) -> int:
        return 2 * elements

    def encode(
        self, values: torch.Tensor, wire: torch.Tensor, state: torch.Tensor, seed: int
    ) -> None:
        wire.view(torch.bfloat16).copy_(values)

    def decode(self, wire: torch.Tensor, values: torch.Tensor) -> None:
        values.copy_(wire.view(torch.bfloat16))
