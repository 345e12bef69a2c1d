"""A stand-in for NVIDIA's libraries, on which torch's real CUDA build runs without a GPU.

Tensors are on `cuda`, and torch's own allocator, streams, autograd threads, autocast, reducer and
NCCL backend run. Below them, `native/` replaces the CUDA runtime, NCCL and NVML, and each operator
computes with its CPU kernel. `install.py` builds all this into an environment, where these
variables control it. Their prefix lets them travel to other hosts.

    PYTORCH_STAND_IN_GPUS        the devices of a host; without it, the stand-in is off
    PYTORCH_STAND_IN_DELAY_MS    how long a stream pauses before each kernel, copy or collective
    PYTORCH_STAND_IN_MEMORY_MIB  what one process may allocate on a device; 8192 by default
    PYTORCH_STAND_IN_INTERFACE   where NCCL listens on an emulated host; loopback by default
    PYTORCH_STAND_IN_TRITON      1 interprets Triton's kernels, slowly; otherwise Triton is hidden

docs/development/testing.md says what it cannot show.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple


class Counts(NamedTuple):
    """What this process has asked of its devices. Subtract two of these to count a step."""

    kernels: int
    """Operators that compute, and Triton's kernels. A GPU may need several for an operator."""
    copies: int
    """Copies between the host and a device, or between two devices."""
    collectives: int
    waits: int
    """Calls in which the main thread or one of autograd's would block if the device were busy."""
    background_waits: int
    """Such calls of all other threads."""

    def __sub__(self, earlier: Counts) -> Counts:
        return Counts(*(now - then for now, then in zip(self, earlier, strict=True)))


def counts() -> Counts:
    """Return the counts since the start of this process."""
    return Counts(*map(runtime().stand_in_counter, range(len(Counts._fields))))


@contextmanager
def delay(milliseconds: float) -> Iterator[None]:
    """Choose the delay of all that any thread launches within this context."""
    before = runtime().stand_in_swap_delay(milliseconds)
    try:
        yield
    finally:
        runtime().stand_in_swap_delay(before)


def load(name: str, mode: int = ctypes.RTLD_LOCAL) -> ctypes.CDLL:
    """Load one of the libraries that `install.py` has built."""
    return ctypes.CDLL(str(Path(__file__).with_name(name)), mode)


@cache
def runtime() -> ctypes.CDLL:
    """Load our CUDA and NCCL. Libraries that are loaded later prefer them to NVIDIA's."""
    library = load("libcuda.so.1", ctypes.RTLD_GLOBAL)
    library.stand_in_counter.restype = ctypes.c_long
    library.stand_in_swap_delay.restype = ctypes.c_double
    library.stand_in_swap_delay.argtypes = [ctypes.c_double]
    library.stand_in_begin_kernel.argtypes = [ctypes.c_void_p]
    return library


ADAPTERS = {"torch": "operators", "torchvision": "vision", "triton": "interpreter"}
"""For each of these packages, our module whose `install` runs right after its import."""


class AdaptingFinder:
    """Takes the place of Python's own finder for the packages in `ADAPTERS`."""

    @staticmethod
    def find_spec(name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in ADAPTERS else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_adapt(module: ModuleType) -> None:
            runtime()
            execute(module)
            import_module(f"{__name__}.{ADAPTERS[name]}").install()

        spec.loader.exec_module = execute_and_adapt
        return spec


def start() -> None:
    """Switch the stand-in on. Python calls this at its start, so it must not import torch."""
    if AdaptingFinder in sys.meta_path:
        return
    load("libnvidia-ml.so.1")
    sys.meta_path.insert(sys.meta_path.index(PathFinder), AdaptingFinder)
    if os.environ.get("PYTORCH_STAND_IN_TRITON") != "1":
        sys.modules["triton"] = None
