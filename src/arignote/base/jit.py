"""Loops over large arrays, compiled by Numba, so no C compiler is needed.

With `jit`, sums and products are rounded separately (no fused multiply-add), so the results do not
depend on the machine. Numba caches compiled loops on disk; without a writable folder, each process
compiles them.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float32]


class Loop:
    """A function that Numba compiles on its first call; it releases the GIL.

    Importing Numba is slow, so the import is also delayed until the first call.
    """

    def __init__(self, function: Callable[..., Any], **options: Any) -> None:
        functools.update_wrapper(self, function)
        self._function = function
        self._options = {"nogil": True, "error_model": "numpy", **options}

    def __call__(self, *arguments: Any) -> Any:
        """Run the compiled function."""
        return self._compiled(*arguments)

    @functools.cached_property
    def _compiled(self) -> Any:
        import numba

        try:
            return numba.njit(cache=True, **self._options)(self._function)
        except RuntimeError:
            return numba.njit(**self._options)(self._function)

    @property
    def _numba_type_(self) -> Any:
        """Numba reads this type, which lets other compiled functions call this one."""
        return self._compiled._numba_type_


def jit(function: Callable[..., Any]) -> Any:
    """Compile `function` on its first call."""
    return Loop(function)


def jit_contract(function: Callable[..., Any]) -> Any:
    """Compile like `jit`, but use fused multiply-add where available, as torch's `add_` does."""
    return Loop(function, fastmath={"contract"})


def jit_measure(function: Callable[..., Any]) -> Any:
    """Compile like `jit`, but allow sums to be reordered. Use it for metrics, never for weights."""
    return Loop(function, fastmath={"reassoc", "nsz"})


def load(loops: Iterable[Any], dtypes: Iterable[np.dtype[Any]]) -> None:
    """Compile `loops` for arguments of these dtypes now, or load them from the cache.

    Parameters annotated `Array` get arrays, the others numbers. Otherwise the first call would
    compile, which takes 0.4 s with a warm cache and seconds without, while other workers wait.
    """
    for loop in loops:
        parameters = inspect.signature(loop).parameters.values()
        for dtype in set(dtypes):
            loop(
                *(
                    np.zeros(1, dtype) if parameter.annotation == "Array" else dtype.type(0)
                    for parameter in parameters
                )
            )


@jit
def magnitude(value: Any) -> Any:
    """Return the bits of |value| as int32. They sort like magnitudes: finite < infinity < NaN."""
    return np.int32(np.float32(value).view(np.int32) & np.int32(0x7FFFFFFF))


@jit
def largest_magnitude(values: Floats) -> Any:
    """Return the largest `magnitude` of `values`, or 0 if there are none."""
    largest = np.int32(0)
    for j in range(values.size):
        largest = max(largest, magnitude(values[j]))
    return largest
