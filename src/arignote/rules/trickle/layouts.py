"""Track the addresses and strides of `trickle`'s tensors, which a script may change at any time."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from itertools import compress, repeat
from operator import attrgetter, is_, is_not, methodcaller
from typing import Any

import torch
from torch import Tensor

from arignote.replica.base import real

_kind_of = attrgetter("layout", "dtype", "device", "shape")
_size_of = attrgetter("dtype", "nbytes")
_address_of = methodcaller("data_ptr")
_target = weakref.ref.__call__
Column = Sequence[Tensor | None]


class Layouts:
    """A snapshot of the memory layouts of `tensors` that does not keep the tensors alive."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._addresses = list(map(Tensor.data_ptr, tensors))
        self._sizes = list(map(_size_of, tensors))
        self._kinds = list(map(_kind_of, tensors))
        self._strides = list(map(Tensor.stride, tensors))
        self.devices = [tensor.device for tensor in tensors]
        self._fitting: dict[str, tuple[list[int], list[Any], list[int]]] = {}
        """For each name passed to `fit`, the ids, weak references and addresses that last
        matched."""

    def describe(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether `tensors` still have the recorded addresses, sizes and strides.

        The address alone is not enough, because it may have been reused for a smaller tensor.
        """
        return (
            list(map(Tensor.data_ptr, tensors)) == self._addresses
            and list(map(_size_of, tensors)) == self._sizes
            and list(map(Tensor.stride, tensors)) == self._strides
        )

    def fit(self, tensors: Sequence[Tensor], column: Column, name: str = "") -> Column:
        """Return the tensors in `column`, copied where needed to match the layouts of `tensors`.

        The update pass reads both at the same offsets.

        Args:
            name: a cache key, which skips the check if the next step passes the same tensors.
        """
        places = list(map(id, column))
        present = list(compress(column, map(is_not, column, repeat(None))))
        if name in self._fitting:
            known_places, known, addresses = self._fitting.pop(name)
            # Compare the objects too, because a new tensor can reuse the id of a freed tensor.
            is_same = places == known_places and all(
                map(is_, present, map(_target, known), strict=False)
            )
            if is_same and list(map(_address_of, present)) == addresses:
                self._fitting[name] = places, known, addresses
                return column
        rows = zip(column, tensors, self._kinds, self._strides, strict=True)
        fitted = [
            one if one is None or (_kind_of(one) == kind and one.stride() == at) else _like(x, one)
            for one, x, kind, at in rows
        ]
        if name and all(map(is_, fitted, column, strict=False)):
            known = list(map(weakref.ref, present))
            self._fitting[name] = places, known, list(map(_address_of, present))
        return fitted


def _like(weights: Tensor, values: Tensor) -> Tensor:
    if values.layout != torch.strided:
        values = values.to_dense()
    values = real(values)
    if _kind_of(values) == _kind_of(weights) and values.stride() == weights.stride():
        return values
    return torch.empty_like(weights).copy_(values.detach())
