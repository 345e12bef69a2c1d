"""Bring the values of many buffers to the host, with one copy for each GPU and without a wait."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from arignote.base.accelerator import Reading


class Snapshot:
    """The values that some buffers will have when their GPUs reach the present point."""

    def __init__(self, buffers: Mapping[str, Tensor]) -> None:
        self._forms = {name: (buffer.shape, buffer.dtype) for name, buffer in buffers.items()}
        by_device = defaultdict(list)
        for name, buffer in buffers.items():
            by_device[buffer.device].append(name)
        self._readings = [
            (names, Reading(torch.cat([bytes_of(buffers[name]) for name in names])))
            for names in by_device.values()
        ]

    def items(self) -> Iterator[tuple[str, Tensor]]:
        """Yield each name with its value on the host; this waits if they have not arrived."""
        for names, reading in self._readings:
            rest = reading.get()
            for name in names:
                shape, dtype = self._forms[name]
                value = torch.empty(shape, dtype=dtype, device="cpu")
                bytes_of(value).copy_(rest[: value.nbytes])
                rest = rest[value.nbytes :]
                yield name, value


def bytes_of(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor as a vector, which is a view if the tensor is contiguous."""
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    # A contiguous tensor of one element may still have any stride.
    return dense.as_strided([dense.numel()], [1]).view(torch.uint8)
