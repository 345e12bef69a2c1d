"""Where and how tensors lie in memory, which a script may change at any time."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from torch import Tensor

kind_of = attrgetter("layout", "dtype", "device", "shape")


class Layouts:
    """Describes `tensors` without keeping them, or their memory, alive."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._addresses = list(map(Tensor.data_ptr, tensors))
        self.kinds = list(map(kind_of, tensors))
        self.strides = list(map(Tensor.stride, tensors))
        self.devices = [tensor.device for tensor in tensors]

    def describe(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether nothing has moved. An address alone may have gone to a smaller tensor."""
        return (
            list(map(Tensor.data_ptr, tensors)) == self._addresses
            and list(map(kind_of, tensors)) == self.kinds
            and list(map(Tensor.stride, tensors)) == self.strides
        )
