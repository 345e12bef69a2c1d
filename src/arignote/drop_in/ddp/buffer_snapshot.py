"""Copy many buffers to the CPU asynchronously, using a single transfer per GPU."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from arignote.base.accelerator import Reading


class Snapshot:
    """An asynchronous CPU copy of a set of buffers, taken at the current point in the stream."""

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
        """Yield each buffer's name and CPU value, blocking until the copy has finished."""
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
