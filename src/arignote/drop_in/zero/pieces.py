"""Average DeepSpeed's gradients in place, in chunks, to avoid a second full copy in memory.

Small tensors share a chunk (a *piece*), and large tensors are split. A piece is copied only if it
contains several tensors or needs converting. Quantization overlaps with sending earlier pieces.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import cycle
from typing import NamedTuple

import torch
from torch import Tensor

from arignote.base import internals
from arignote.drop_in.qsgd.route import Route
from arignote.drop_in.qsgd.sums import Sums
from arignote.drop_in.qsgd.timer import Timer

_AT_ONCE = 4
"""The number of pieces in flight at once, which limits temporary memory."""
_PIECES = 32
_ELEMENTS = 1 << 18, 1 << 23
"""The minimum and maximum elements per piece. Within these limits, we aim for `_PIECES` pieces."""


def pieces_of(tensors: Sequence[Tensor], elements: int) -> Iterator[list[Tensor]]:
    """Split and group `tensors` into chunks of about `elements` elements, based only on shapes."""
    shared: list[Tensor] = []
    size = 0
    for tensor in filter(Tensor.numel, tensors):
        if 2 * tensor.numel() > elements:
            rows = max(1, elements * len(tensor) // tensor.numel())
            yield from ([part] for part in tensor.split(rows))  # type: ignore[no-untyped-call]
            continue
        if size + tensor.numel() > elements:
            yield shared
            shared, size = [], 0
        shared.append(tensor)
        size += tensor.numel()
    if shared:
        yield shared


class _Begun(NamedTuple):
    sums: Sums
    group: int
    parts: list[Tensor]
    vector: Tensor


class Averager:
    """Averages tensors across workers in pipelined chunks. All ranks must make the same calls."""

    def __init__(self, route: Route, timer: Timer, device: torch.device) -> None:
        self._share = 1 / route.group.size()
        self._timer = timer
        self._device = device
        self._sums = [Sums(route, timer) for _ in range(_AT_ONCE)]

    def average_(
        self, groups: Sequence[Sequence[Tensor]], dtype: torch.dtype, bits: int, *, measures: bool
    ) -> list[Tensor]:
        """Average all tensors in place. If `measures` is true, return the norm of each group."""
        total = sum(tensor.numel() for group in groups for tensor in group)
        elements = min(max(total // _PIECES, _ELEMENTS[0]), _ELEMENTS[1])
        squares = None
        if measures:
            squares = torch.zeros(len(groups), dtype=torch.float64, device=self._device)
        begun: deque[_Begun] = deque()
        turns = cycle(self._sums)
        for number, group in enumerate(groups):
            for parts in pieces_of(group, elements):
                if len(begun) == _AT_ONCE:
                    self._end(begun.popleft(), squares)
                with self._timer.coding():
                    # Divide first, so that a sum in fp16 cannot overflow.
                    vector = self._vector_of(parts, dtype).mul_(self._share)
                begun.append(_Begun(next(turns), number, parts, vector))
                begun[-1].sums.begin(vector, bits)
        while begun:
            self._end(begun.popleft(), squares)
        return [] if squares is None else list(squares.sqrt().float())

    def _vector_of(self, parts: list[Tensor], dtype: torch.dtype) -> Tensor:
        flat = [part.reshape(-1) for part in parts]
        vector = flat[0].contiguous() if len(flat) == 1 else torch.cat(flat)
        return vector.to(self._device, dtype, non_blocking=True)

    def _end(self, piece: _Begun, squares: Tensor | None) -> None:
        piece.sums.finish()
        vector, parts = piece.vector, piece.parts
        with self._timer.coding():
            if squares is not None:
                squares[piece.group] += torch.linalg.vector_norm(vector, dtype=torch.float64) ** 2
            if vector.data_ptr() != parts[0].data_ptr():
                means = vector.split([part.numel() for part in parts])  # type: ignore[no-untyped-call]
                shaped = [mean.view(part.shape) for mean, part in zip(means, parts, strict=True)]
                internals.for_each("copy_", parts, shaped, non_blocking=True)


def common_dtype(groups: Sequence[Sequence[Tensor]], least: torch.dtype) -> torch.dtype:
    """Return the dtype obtained by promoting `least` with the dtypes of all the tensors."""
    dtypes = {tensor.dtype for group in groups for tensor in group}
    return functools.reduce(torch.promote_types, dtypes, least)
