"""Aliases of torch's private normalization base classes. Importing this file imports torch."""

from __future__ import annotations

from torch import Tensor
from torch.nn.modules import batchnorm

BatchNorm = batchnorm._BatchNorm
BatchOrInstanceNorm = batchnorm._NormBase


class BatchNormOfAnyShape(BatchNorm):
    """A batch norm for inputs of the shape (N, C, ...)."""

    def _check_input_dim(self, input: Tensor) -> None:
        check_has_channels(input)


def check_has_channels(input: Tensor) -> None:
    """Raise torch's error unless `input` has the shape (N, C, ...)."""
    if input.dim() < 2:
        raise ValueError(f"expected at least 2D input (got {input.dim()}D input)")
