"""Check for the compilers with which DeepSpeed builds its optimizers on each host."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from importlib.util import find_spec

from arignote.base.topology import torch_build

_DEFAULT_CUDA_HOME = "/usr/local/cuda"
_NOTES = {
    "c++": (
        "{host} has no C++ compiler, so DeepSpeed cannot build optimizers such as DeepSpeedCPUAdam "
        "and FusedAdam there. If your config uses one, run `sudo apt install g++` on {host}."
    ),
    "nvcc": (
        "{host} has no nvcc, so DeepSpeed cannot build GPU optimizers such as FusedAdam there. To "
        "use DeepSpeed on its GPUs, install the CUDA toolkit on {host} or set CUDA_HOME there."
    ),
}


def missing() -> list[str]:
    """Return the compilers that DeepSpeed needs but cannot find; empty without DeepSpeed."""
    if find_spec("deepspeed") is None:
        return []
    # This follows the search order of torch.utils.cpp_extension.
    home = os.environ.get("CUDA_HOME") or os.environ.get("CUDA_PATH")
    nvcc = (not home and shutil.which("nvcc")) or f"{home or _DEFAULT_CUDA_HOME}/bin/nvcc"
    programs = {"c++": os.environ.get("CXX") or "c++"}
    if not torch_build().hip:
        programs["nvcc"] = nvcc
    return [name for name, program in programs.items() if not shutil.which(program)]


def notes(host: str, compilers: Iterable[str]) -> list[str]:
    """Return the `arignote doctor` message for each compiler that is missing on a host."""
    return [_NOTES[compiler].format(host=host) for compiler in compilers]
