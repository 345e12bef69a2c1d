"""Detect whether the loaded MPI library is CUDA-aware, without importing torch.

Open MPI and MPICH have `MPIX_Query_cuda_support`. For Cray MPI, an environment variable enables it.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from pathlib import Path

_SWITCHES = ("MPICH_GPU_SUPPORT_ENABLED", "MPIR_CVAR_ENABLE_GPU")


def cuda_aware() -> bool:
    """Whether MPI accepts pointers to GPU memory. Call this after MPI is loaded."""
    for library in _loaded_libraries():
        try:
            return bool(ctypes.CDLL(library).MPIX_Query_cuda_support())
        except AttributeError, OSError:
            continue
    return any(os.environ.get(name) == "1" for name in _SWITCHES)


def _loaded_libraries() -> Iterator[str | None]:
    """Yield None (the process itself) and then each loaded MPI library, for symbol lookups.

    mpi4py does not load the MPI library into the global namespace.
    """
    yield None
    mapped = Path("/proc/self/maps")
    if mapped.exists():
        lines = mapped.read_text().splitlines()
        yield from sorted({line.split()[-1] for line in lines if "/libmpi" in line})
