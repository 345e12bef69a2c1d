"""The `fp32` codec, which sends values in full precision without compression.

float32 and float64 vectors are sent unchanged. Narrower ones (bf16 and fp16 models) are converted
to float32 for the sum and rounded once at the end.
"""

from __future__ import annotations

from arignote.base.lazy import torch
from arignote.exchange.base import Codec


class FP32(Codec):
    """The identity codec, which sends values uncompressed."""

    name = "fp32"
    lossless = True
    carries_weights = True

    def wire_bytes(self, elements: int) -> int:
        return 4 * elements

    def encode(
        self, values: torch.Tensor, wire: torch.Tensor, state: torch.Tensor, seed: int
    ) -> None:
        wire.copy_(values.view(torch.uint8))

    def decode(self, wire: torch.Tensor, values: torch.Tensor) -> None:
        values.view(torch.uint8).copy_(wire)
