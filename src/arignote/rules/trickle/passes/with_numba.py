"""The Numba implementation of `trickle`'s update pass, for float32 and float64 CPU weights."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any

import numba
import numpy as np
import numpy.typing as npt
import torch
from numba.extending import intrinsic
from torch import Tensor

from arignote.base import precompile
from arignote.base.jit import Floats, jit
from arignote.rules.trickle.codec import COLUMNS, Shape, SparseCodec, _add, _encode_block
from arignote.rules.trickle.passes import check, tables
from arignote.rules.trickle.passes.base import (
    AHEAD_LIMIT,
    DECAY_LIMIT,
    NEW,
    OLD,
    ORIGIN,
    Messages,
    Pass,
    Step,
    Vector,
    is_skipped,
)
from arignote.rules.trickle.passes.tables import Table

type _Values = npt.NDArray[Any]
"""An array in the dtype of the weights."""
_WINDOW_ELEMENTS = 1 << 20
"""The number of elements in one unit of work for a thread, which takes a few milliseconds."""


class NumbaPass(Pass):
    """Runs the update pass on the CPU with Numba, accessing the tensors through raw pointers."""

    _views: tuple[SparseCodec, Tensor, tuple[list[Table], Floats, _Values]] | None = None
    """The last codec and buffer, with their windows and the buffer's views as scales and codes."""

    def __init__(self, vector: Vector) -> None:
        super().__init__(vector)
        precompile.wait_for(__name__)

    def plan(self, tensors: Sequence[Tensor]) -> None:
        self._addresses = tables.addresses_of_weights(tensors)
        self._samples = self.vector.samples.numpy()
        self._common = self.vector.common.numpy()

    def sample(self, tensors: Sequence[Tensor]) -> None:
        _sample(self._addresses, self.vector.probes, self._samples[OLD])

    def advance(self, step: Step, messages: Messages) -> None:
        vector = self.vector
        code, buffer, rows, shares = messages
        if self._views is None or self._views[0] is not code or self._views[1] is not buffer:
            windows = [table for table, _ in tables.windows_of(vector, code, _WINDOW_ELEMENTS)]
            views = windows, buffer.view(torch.float32).numpy(), buffer.view(code.dtype).numpy()
            self._views = code, buffer, views
        windows, scales, codes = self._views[2]
        if (origins := step.origins.corrected()) is not step.origins:
            step = step._replace(origins=origins)
        samples = self._samples
        addresses = tables.addresses_of(step, self._addresses)
        numbers = tables.numbers_of(step, samples.dtype)
        _sample(addresses, vector.probes, samples[NEW])
        _sample_origins(addresses, numbers, vector.probes, samples)
        if is_skipped(samples):
            addresses[:, tables.FIRST :] = 0
            numbers[:, tables.C] = 1

        def advance_window(segments: Table) -> None:
            _one_pass(
                addresses,
                numbers,
                vector.bounds,
                segments,
                self._common,
                scales,
                codes,
                np.array(rows.own, np.int64),
                np.array(rows.arrived, np.int64),
                rows.new,
                np.float32(step.coefficients.residual_decay),
                np.array(shares, np.float32),
                code.shape,
                np.empty((5, code.height * COLUMNS), self._common.dtype),
                np.empty(COLUMNS, np.int32),
                np.empty(COLUMNS, np.float32),
            )

        if len(windows) > 1:
            # An empty window loads or compiles the loop, which each thread would otherwise repeat.
            advance_window(windows[0][:0])
        _in_threads(advance_window, windows)


def _in_threads(work: Callable[[Table], None], windows: Sequence[Table]) -> None:
    """Process all windows with as many threads as torch uses, and wait for them.

    Blocks are independent, so the result is bitwise identical for any number of threads.
    """
    helpers = min(torch.get_num_threads(), len(windows)) - 1
    if helpers < 1:
        for window in windows:
            work(window)
        return
    left = SimpleQueue[Table]()
    for window in windows:
        left.put(window)

    def drain() -> None:
        with suppress(Empty):
            while True:
                work(left.get_nowait())

    jobs: list[Future[None]] = []
    with ThreadPoolExecutor(helpers, "trickle-pass") as pool:
        # The last pass may run in an exit handler, where an executor accepts no jobs.
        with suppress(RuntimeError):
            jobs.extend(pool.submit(drain) for _ in range(helpers))
        drain()
    for job in jobs:
        job.result()


def compile_loops() -> None:
    """Compile the Numba kernels by running a small example; see `base/precompile.py`."""
    example = check.Example(torch.float32, height=18)
    example.run(NumbaPass)
    example.reduce(None)


def _pointer_for(_: Any, address: Any, like: Any) -> Any:
    """Tell Numba how to turn an address into a pointer to the dtype of the array `like`."""
    pointer = numba.types.CPointer(like.dtype)  # type: ignore[no-untyped-call]

    def generate(context: Any, builder: Any, _: Any, arguments: Any) -> Any:
        return builder.inttoptr(arguments[0], context.get_value_type(pointer))

    return pointer(address, like), generate


_pointer: Any = intrinsic(_pointer_for)


@jit
def _array(address: int, start: int, length: int, like: _Values) -> Any:
    """Return an array view of `length` elements at a raw address, offset by `start` elements."""
    return numba.carray(_pointer(address + start * like.itemsize, like), length)  # type: ignore[attr-defined]


@jit
def _bare(array: _Values) -> Any:
    """Return a view of a contiguous array without reference counting; keep the original alive.

    Numba normally counts references to every array slice with atomic operations, which is slow
    because the update pass takes dozens of slices for each small block.
    """
    return numba.carray(_pointer(array.ctypes.data, array), array.shape)  # type: ignore[attr-defined]


@jit
def _move(row: Table, column: int, start: int, values: _Values, is_added: bool) -> None:
    """Copy elements of a channels_last tensor to `values`, or add `values` to them."""
    memory = _pointer(row[column], values)
    channels = row[tables.CHANNELS]
    pixels = row[tables.PIXELS]
    rest, pixel = divmod(start, pixels)
    image, channel = divmod(rest, channels)
    for i in range(len(values)):
        at = (image * pixels + pixel) * channels + channel
        if is_added:
            memory[at] += values[i]
        else:
            values[i] = memory[at]
        # Counting is much faster than two divisions for each element.
        pixel += 1
        if pixel == pixels:
            pixel = 0
            channel += 1
        if channel == channels:
            channel = 0
            image += 1


@jit
def _read(row: Table, column: int, start: int, room: _Values) -> Any:
    """Return `len(room)` elements of a tensor: a view if contiguous, else a copy in `room`."""
    if row[column] == 0:
        room[:] = 0
    elif row[tables.PIXELS] == 1:
        return _array(row[column], start, len(room), room)
    else:
        _move(row, column, start, room, np.bool_(False))
    return room


@jit
def _origin(weight: Any, first: Any, second: Any, a: Any, b: Any, c: Any, is_adam: int) -> Any:
    """Reconstruct one weight's value before the optimizer's update; see `origins.py`."""
    if is_adam:
        return weight + a * first / (np.sqrt(second) + b)
    return c * weight + (a * first + b * second)


@jit
def _sample(addresses: Table, probes: Table, found: _Values) -> None:
    for i in range(len(found)):
        row = addresses[probes[0, i]]
        found[i] = _read(row, np.int64(tables.WEIGHTS), probes[1, i], found[i : i + 1])[0]


@jit
def _sample_origins(addresses: Table, numbers: _Values, probes: Table, samples: _Values) -> None:
    room = np.empty(1, samples.dtype)
    for i in range(samples.shape[1]):
        row = addresses[probes[0, i]]
        first = _read(row, np.int64(tables.FIRST), probes[1, i], room)[0]
        second = _read(row, np.int64(tables.SECOND), probes[1, i], room)[0]
        a, b, c = numbers[probes[0, i], : tables.C + 1]
        samples[ORIGIN, i] = _origin(samples[NEW, i], first, second, a, b, c, row[tables.IS_ADAM])


@jit
def _begin_piece(
    row: Table,
    numbers: _Values,
    start: int,
    common: _Values,
    step: _Values,
    residual: _Values,
    room: _Values,
) -> None:
    """Decay the global weights, and compute the update and residual for part of a tensor."""
    weights = _read(row, np.int64(tables.WEIGHTS), start, room[0, : len(step)])
    first = _read(row, np.int64(tables.FIRST), start, room[1, : len(step)])
    second = _read(row, np.int64(tables.SECOND), start, room[2, : len(step)])
    a, b, c = numbers[: tables.C + 1]
    is_adam = row[tables.IS_ADAM]
    kept = numbers[tables.KEPT]
    for i in range(len(step)):
        value = weights[i]
        origin = _origin(value, first[i], second[i], a, b, c, is_adam)
        if not np.isfinite(origin):
            origin = value
        decayed = common[i] * kept
        common[i] = decayed
        step[i] = value - origin
        residual[i] = origin - decayed


@jit
def _end_piece(row: Table, start: int, change: _Values) -> None:
    """Add `change` to a tensor from index `start`, unless its weights must stay unchanged."""
    if row[tables.IS_HELD]:
        return
    if row[tables.PIXELS] > 1:
        _move(row, np.int64(tables.WEIGHTS), start, change, np.bool_(True))
        return
    weights = _array(row[tables.WEIGHTS], start, len(change), change)
    for i in range(len(change)):
        weights[i] += change[i]


@jit
def _stretch(residual: _Values, change: _Values, numbers: _Values, residual_decay: Any) -> None:
    """Apply update scaling, residual decay and look-ahead in place.

    On entry, `change` holds the optimizer's update. On return, it holds the correction to the
    weights, and `residual` holds the values to encode.
    """
    extra_stretch = np.float32(numbers[tables.STRETCH]) - np.float32(1)
    ahead = np.float32(numbers[tables.AHEAD])
    for i in range(len(change)):
        step = change[i]
        limit = np.float32(DECAY_LIMIT) * abs(step)
        decay = min(max(residual_decay * residual[i], -limit), limit)
        change[i] = extra_stretch * step - decay
        unsent = residual[i] + step + change[i]
        limit = np.float32(AHEAD_LIMIT) * abs(unsent)
        residual[i] = unsent + min(max(ahead * step, -limit), limit)


@jit
def _one_pass(
    addresses: Table,
    numbers: _Values,
    bounds: Table,
    segments: Table,
    all_common: _Values,
    scales: Floats,
    codes: npt.NDArray[Any],
    own: Table,
    arrived: Table,
    new: int,
    residual_decay: Any,
    shares: Floats,
    shape: Shape,
    scratch: _Values,
    keys: npt.NDArray[np.int32],
    picked: Floats,
) -> None:
    """Run `trickle`'s update pass over `segments`, one block at a time.

    `base.py` has the formulas. `scales` and `codes` are views of the same buffer, and the last
    three arguments are scratch space for one block.
    """
    size = shape.height * COLUMNS
    minus_one = np.float32(-1)
    addresses, numbers, all_common = _bare(addresses), _bare(numbers), _bare(all_common)
    codes, scratch, keys, picked = _bare(codes), _bare(scratch), _bare(keys), _bare(picked)
    own, arrived = _bare(own), _bare(arrived)
    shape = Shape(*shape[:4], _bare(shape.offsets), _bare(shape.multiples))
    residual, change, room = scratch[0], scratch[1], scratch[2:]
    first = 0
    for segment in segments:
        for block, start in enumerate(range(segment[tables.START], segment[tables.STOP], size)):
            length = min(size, segment[tables.STOP] - start)
            common = all_common[start : start + length]
            scale_at = segment[tables.SCALES_AT] + block
            at = segment[tables.CODES_AT] + block * COLUMNS

            # The block has pieces of the tensors from `first` to `last`.
            while bounds[first + 1] <= start:
                first += 1
            last = first
            while bounds[last + 1] < start + length:
                last += 1
            for tensor in range(first, last + 1):
                low = max(bounds[tensor] - start, 0)
                piece = slice(low, min(bounds[tensor + 1] - start, length))
                within = start + low - bounds[tensor]
                views = common[piece], change[piece], residual[piece], room
                _begin_piece(addresses[tensor], numbers[tensor], within, *views)

            for row in own:
                _add(residual, codes[row], at, scales[row, scale_at], minus_one, shape)
            for tensor in range(first, last + 1):
                low = max(bounds[tensor] - start, 0)
                piece = slice(low, min(bounds[tensor + 1] - start, length))
                _stretch(residual[piece], change[piece], numbers[tensor], residual_decay)
            residual[length:] = 0  # The last block may be short.
            new_codes = codes[new, at : at + COLUMNS]
            scale = _encode_block(residual, shape, keys, picked, new_codes)
            scales[new, scale_at] = scale

            # Replace this worker's oldest message with the mean of the received messages.
            for sender, row in enumerate(arrived):
                _add(common, codes[row], at, scales[row, scale_at], shares[sender], shape)
                _add(change, codes[row], at, scales[row, scale_at], shares[sender], shape)
            if len(arrived):
                _add(change, codes[own[0]], at, scales[own[0], scale_at], minus_one, shape)

            for tensor in range(first, last + 1):
                low = max(bounds[tensor] - start, 0)
                piece = slice(low, min(bounds[tensor + 1] - start, length))
                _end_piece(addresses[tensor], start + low - bounds[tensor], change[piece])
