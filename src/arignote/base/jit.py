"""Decorators that compile loops over large arrays with Numba, so that no C compiler is needed.

With `jit`, sums and products are rounded separately (no fused multiply-add), so the results do not
depend on the machine. Numba caches compiled loops on disk; without a writable directory, each
process compiles them.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np
import numpy.typing as npt

from arignote.base.internals.numba_cache import check_entries, load_without_compiler
from arignote.base.own_builtins import own_builtins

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
        with own_builtins():
            compiled = self._dispatcher()
        # Numba imports most of itself, and looks up a loop's builtins, when it meets new types.
        compiled.compile = own_builtins()(compiled.compile)
        return compiled

    def _dispatcher(self) -> Any:
        import numba

        # Numba validates its cache only against the function's own file, although it inlines loops
        # and constants from other files. Cache files are named after the function, so add a
        # fingerprint of those dependencies to the name.
        self._function.__qualname__ = f"{self._function.__name__}_{self._fingerprint}"
        try:
            compiled = numba.njit(cache=True, **self._options)(self._function)
        except RuntimeError:
            return numba.njit(**self._options)(self._function)
        check_entries(compiled)
        # A user's loop may need more of Numba than ours do.
        if self._function.__module__.startswith("arignote."):
            load_without_compiler(compiled)
        return compiled

    @property
    def _fingerprint(self) -> str:
        import numba

        # Two versions of Numba would overwrite each other's files, which they cannot read.
        text = "\n".join([numba.__version__, *_describe(self, (), set())])
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    @property
    def _numba_type_(self) -> Any:
        """Numba reads this type, which lets other compiled functions call this one."""
        return self._compiled._numba_type_


def _describe(value: Any, names: Sequence[str], seen: set[object]) -> Iterator[str]:
    """Yield strings that describe `value` and its dependencies, for use in a Numba cache key.

    Args:
        names: the names in the function that refers to `value`, which may be attributes of it.
        seen: the functions and modules that are described already.
    """
    parts: list[Any]
    if isinstance(value, Loop):
        parts = [*value._options.items(), value._function]
    elif isinstance(value, FunctionType | ModuleType) and (value, *names) in seen:
        parts = []
    elif isinstance(value, FunctionType):
        seen.add((value, *names))
        names = _names(value.__code__)
        parts = [value.__code__, value.__defaults__, *map(value.__globals__.get, names)]
    elif isinstance(value, ModuleType):
        seen.add((value, *names))
        # Skip NumPy and Numba, whose functions Numba implements itself.
        is_library = value.__name__.partition(".")[0] in ("numpy", "numba")
        parts = [] if is_library else [vars(value).get(name) for name in names]
    elif isinstance(value, CodeType):
        parts = [value.co_code, value.co_names, value.co_varnames, value.co_consts]
    elif isinstance(value, np.ndarray | np.generic):
        parts = [str(value.dtype), value.shape, value.tobytes()]
    elif isinstance(value, set | frozenset):
        parts = sorted(value, key=repr)
    elif isinstance(value, tuple):
        parts = list(value)
    elif hasattr(value, "__wrapped__"):  # such as an intrinsic of Numba
        parts = [value.__wrapped__]
    else:
        yield re.sub(r" at 0x\w+", "", repr(value))
        return
    for part in parts:
        yield from _describe(part, names, seen)


def _names(code: CodeType) -> list[str]:
    """Return the names of the globals and attributes in `code` and its inner functions."""
    inner = [one for one in code.co_consts if isinstance(one, CodeType)]
    return [*code.co_names, *(name for one in inner for name in _names(one))]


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

    Each loop is called with arrays for parameters annotated `Array`, and scalars for the rest.
    Otherwise the first real call would compile the loop, which takes 0.4 s with a warm cache and
    seconds without, while other workers wait.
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
