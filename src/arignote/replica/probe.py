"""Read a few elements of many tensors, to see what has happened to them between two moments."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from arignote.replica.base import checksum_of


def sample(tensor: Tensor, elements: int) -> Tensor:
    """Return at most so many elements, from the same positions in any memory format."""
    # An odd stride does not stay in one column of the usual matrices.
    stride = -(-tensor.numel() // elements) | 1
    if tensor.is_contiguous():
        return tensor.detach().view(-1)[::stride]
    return tensor.detach().take(torch.arange(0, tensor.numel(), stride, device=tensor.device))


class Probe:
    """Reads the same `elements` of each of `tensors` again and again."""

    def __init__(self, tensors: Iterable[Tensor], elements: int = 64) -> None:
        self.tensors = list(tensors)
        self._elements = elements

    def checksum(self) -> int:
        """Return a number that changes with the sampled elements; it waits for their device."""
        return checksum_of(sample(tensor, self._elements) for tensor in self.tensors)
