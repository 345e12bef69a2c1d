"""A CUDA emulator that lets PyTorch's real CUDA build run in tests without a GPU.

Tensors are on `cuda`, and torch's own allocator, streams, autograd threads, autocast, reducer and
NCCL backend run. Below them, `native/` replaces the CUDA runtime, NCCL and NVML, and each operator
computes with its CPU kernel. `install.py` builds all this into an environment, where these
variables control it. Launchers forward them to other hosts because of their prefix.

    PYTORCH_STAND_IN_GPUS        the devices of a host; without it, the emulator is off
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
    """Counts of this process's device operations. Subtract two snapshots to measure a step."""

    kernels: int
    """Operators that compute, and Triton's kernels. A GPU may need several for an operator."""
    copies: int
    """Copies between the host and a device, or between two devices."""
    collectives: int
    waits: int
    """Synchronizing calls made by the main thread or by autograd's threads."""
    background_waits: int
    """Synchronizing calls made by all other threads."""

    def __sub__(self, earlier: Counts) -> Counts:
        return Counts(*(now - then for now, then in zip(self, earlier, strict=True)))


def counts() -> Counts:
    """Return the number of emulated device operations since this process started."""
    return Counts(*map(runtime().stand_in_counter, range(len(Counts._fields))))


@contextmanager
def delay(milliseconds: float) -> Iterator[None]:
    """Temporarily set the delay before each device operation, for all threads."""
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
    """Load the emulated CUDA and NCCL library, which then takes precedence over NVIDIA's."""
    library = load("libcuda.so.1", ctypes.RTLD_GLOBAL)
    library.stand_in_counter.restype = ctypes.c_long
    library.stand_in_swap_delay.restype = ctypes.c_double
    library.stand_in_swap_delay.argtypes = [ctypes.c_double]
    library.stand_in_begin_kernel.argtypes = [ctypes.c_void_p]
    return library


ADAPTERS = {"torch": "operators", "torchvision": "vision", "triton": "interpreter"}
"""Maps a package to the module whose `install` runs right after the package is imported."""


class AdaptingFinder:
    """An import hook that patches the packages in `ADAPTERS` as soon as they are imported."""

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
    """Enable the CUDA emulator. This runs at interpreter startup, so it must not import torch."""
    if AdaptingFinder in sys.meta_path:
        return
    load("libnvidia-ml.so.1")
    sys.meta_path.insert(sys.meta_path.index(PathFinder), AdaptingFinder)
    if os.environ.get("PYTORCH_STAND_IN_TRITON") != "1":
        sys.modules["triton"] = None
