"""Sample a few elements from many tensors, to detect cheaply how the tensors change over time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from arignote.base.accelerator import Reading
from arignote.base.checksums import checksum_of
from arignote.base.internals import is_wrapper
from arignote.replica.base import real

Values = NDArray[np.float64]
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


def strided_sample(tensor: Tensor, stride: int) -> Tensor:
    """Return every `stride`-th element in row-major order, regardless of the memory format."""
    if tensor.is_contiguous() or tensor.ndim == 1:
        return tensor.detach().view(-1)[::stride]
    return tensor.detach().take(torch.arange(0, tensor.numel(), stride, device=tensor.device))


def can_sample(tensor: Tensor) -> bool:
    """Return whether `tensor` has elements that `sample` can read."""
    is_plain = tensor.layout == torch.strided and not is_wrapper(tensor)
    return is_plain and not (tensor.is_meta or tensor.is_quantized) and tensor.numel() > 0


def sample(tensor: Tensor, elements: int = 64) -> Tensor:
    """Return up to `elements` evenly spaced elements of `tensor`."""
    # The default of 64 is not tuned; an optimizer step changes most elements anyway.
    # An odd stride avoids sampling only one column of a matrix with an even width.
    return strided_sample(tensor, -(-tensor.numel() // elements) | 1)


def flat_view(parameter: Tensor) -> Tensor:
    """Flatten a parameter in memory order. The result is a view unless the memory has gaps."""
    tensor = real(parameter.detach())
    by_stride = sorted(range(tensor.ndim), key=tensor.stride, reverse=True)
    return tensor.permute(by_stride).reshape(-1)


def values_of(reading: Reading) -> Values:
    """Convert sampled values to a float64 NumPy array, replacing non-finite values with zeros."""
    return reading.get().double().nan_to_num(0, 0, 0).numpy()


def _arrays_of(views: Sequence[Tensor]) -> list[NDArray[Any]]:
    """Return CPU tensors as NumPy integer views, which concatenate faster, or [] if impossible."""
    kinds = {(type(view), view.is_cpu, view.dtype) for view in views}
    integers = _INTEGERS.get(views[0].element_size()) if views else None
    if integers is None or kinds != {(Tensor, True, views[0].dtype)}:
        return []
    # Use DLPack, because `Tensor.numpy` would make the storage non-resizable.
    return [np.from_dlpack(view.view(integers)) for view in views]


class Probe:
    """Repeatedly samples the same elements from a list of tensors, to detect changes.

    Args:
        pick: returns the sampled elements of one tensor, as a vector.
        keeps_views: cache the views, which is faster if the probe is read in every step. If a
            tensor's memory is replaced, the old memory stays alive until the next read.
    """

    def __init__(
        self,
        tensors: Iterable[Tensor],
        pick: Callable[[Tensor], Tensor] = sample,
        *,
        keeps_views: bool = False,
    ) -> None:
        self.tensors = list(tensors)
        self._pick = pick
        self._keeps_views = keeps_views
        self._addresses: list[int] = []
        self._views: list[Tensor] = []
        self._arrays: list[NDArray[Any]] = []
        """The cached views as NumPy arrays, or empty if they cannot be converted."""
        self._has_one_device = False

    def parts(self) -> list[Tensor]:
        """Return the sampled elements of each tensor. The results may be views."""
        if not self._keeps_views:
            return list(map(self._pick, self.tensors))
        addresses = list(map(Tensor.data_ptr, self.tensors))
        if addresses != self._addresses:
            self._views = list(map(self._pick, self.tensors))
            self._has_one_device = len({view.device for view in self._views}) == 1
            are_views = [view.data_ptr() for view in self._views] == addresses
            # Copies would go stale, so clear the addresses to make the next call sample again.
            self._addresses = addresses if are_views else []
            self._arrays = _arrays_of(self._views) if are_views else []
        return self._views

    def drop_views(self) -> None:
        """Drop the cached views, so that they do not keep the tensors' memory alive."""
        self._addresses, self._views, self._arrays = [], [], []

    @cached_property
    def lengths(self) -> list[int]:
        """The number of elements that are sampled from each tensor."""
        return [len(part) for part in self.parts()]

    def join(self, parts: Sequence[Tensor] = ()) -> Tensor:
        """Concatenate the sampled elements (or the given `parts`) on the first tensor's device."""
        parts = parts or self.parts()
        if not self._has_one_device:
            parts = [part.to(parts[0].device) for part in parts]
        return torch.cat(tuple(parts))

    def read(self) -> Reading:
        """Start copying the sampled elements to the CPU, without waiting for the GPU."""
        parts = self.parts()
        if self._arrays:
            return Reading(torch.from_numpy(np.concatenate(self._arrays)).view(parts[0].dtype))
        return Reading(torch.cat(parts) if self._has_one_device else self.join(parts))

    def checksum(self) -> int:
        """Return a checksum of the sampled elements. This synchronizes with their devices."""
        return checksum_of(self.parts())
