"""Collect a host's software versions, network interfaces, CPU cores, memory and GPUs."""

from __future__ import annotations

import getpass
import os
import platform
import shutil
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil
from pydantic import BaseModel, ConfigDict

import arignote
from arignote.base.limits import free_memory_bytes
from arignote.base.topology import count_cores, describe_topology, has_gpu, nvidia_gpus
from arignote.launch.network_check import interface_to
from arignote.launch_common import c_compiler, deepspeed_compilers
from arignote.launch_common.mpirun import has_mpi4py
from arignote.launch_common.software import NOT_INSTALLED, code_hash, version_of

_PACKAGES = ("torch", "numpy", "mpi4py", "numba", "pydantic", "psutil", "safetensors")
ANSWER_SECONDS = 60.0
_MPI = """
import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
print(" ".join(MPI.Get_library_version().strip("\\0 \\n").splitlines()[0].split(",")[0].split()))
"""
_TORCH = "from arignote.base import accelerator; print(accelerator.why_unusable())"


class HostFacts(BaseModel):
    """The hardware, software and network configuration of a host."""

    model_config = ConfigDict(extra="forbid")

    node: str
    """The hostname that the host itself reports."""
    software: dict[str, str]
    """Versions by name, including Python, the MPI library and a hash of arignote's code."""
    interfaces: list[str]
    cores: int
    """Physical cores that a process may use."""
    free_memory_gib: float
    free_shared_memory_gib: float
    """Free space in /dev/shm, or 0 if it does not exist."""
    gpus: list[dict[str, Any]]
    """The NVIDIA GPUs, each with `name`, `free_gib` and `gib`."""
    has_gpu: bool = False
    """Whether the host has a GPU, even if no driver is installed."""
    gpu_problem: str = ""
    """Why torch cannot use a GPU. Empty if it can, or if this was not checked."""
    executable: str = ""
    memory_gib: float = 0.0
    addresses: dict[str, list[str]] = {}
    """The IP addresses of each interface."""
    ways: dict[str, str | None] = {}
    """The interface that leads to each other host; None if its name or route is unknown."""
    topology: dict[str, str] = {}
    clock_seconds: float | None = None
    """How far this host's clock is ahead of the first host's, or None if it was not measured."""
    user: str = ""
    """The user account under which the check ran."""
    c_compiler: str = ""
    """The compiler that Triton would use, or `unusable (REASON)`; empty if it was not tried."""
    missing_for_deepspeed: list[str] = []
    """The compilers that DeepSpeed would not find; empty if DeepSpeed is not installed."""


def collect_facts(*, with_torch: bool = False, others: Sequence[str] = ()) -> HostFacts:
    """Collect the hardware, software and network configuration of this host.

    Args:
        with_torch: import torch too, which takes seconds.
        others: the hosts whose routes to look up.
    """
    families = socket.AF_INET, socket.AF_INET6
    addresses = {
        name: [one.address.partition("%")[0] for one in its if one.family in families]
        for name, its in psutil.net_if_addrs().items()
    }
    shared = Path("/dev/shm")
    shared_gib = round(shutil.disk_usage(shared).free / 2**30, 1) if shared.is_dir() else 0.0
    return HostFacts(
        node=platform.node(),
        software={
            "Python": platform.python_version(),
            "arignote": f"{arignote.__version__} (code {code_hash()})",
            **{name: version_of(name) for name in _PACKAGES},
            "MPI": run_child([sys.executable, "-c", _MPI]) if has_mpi4py() else NOT_INSTALLED,
        },
        interfaces=list(addresses),
        addresses=addresses,
        ways={host: interface_to(host, addresses) for host in others},
        executable=sys.executable,
        topology=describe_topology(),
        memory_gib=round(psutil.virtual_memory().total / 2**30, 1),
        cores=count_cores(),
        free_memory_gib=round(free_memory_bytes() / 2**30, 1),
        free_shared_memory_gib=shared_gib,
        gpus=nvidia_gpus(),
        has_gpu=has_gpu(),
        gpu_problem=run_child([sys.executable, "-c", _TORCH]) if with_torch else "",
        user=_user(),
        c_compiler=find_c_compiler() if with_torch else "",
        missing_for_deepspeed=deepspeed_compilers.missing(),
    )


def _user() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:
        # A container's user may have no name.
        return str(os.getuid())


def find_c_compiler() -> str:
    """Find and test the C compiler that Triton would use. Return it, or `unusable (REASON)`."""
    if problem := c_compiler.problem(os.environ):
        return f"unusable ({problem})"
    compiler, headers = str(c_compiler.find(os.environ)), sysconfig.get_path("include")
    if compiler.endswith(c_compiler.PREBUILT):
        return compiler
    options = ["-fsyntax-only", f"-I{headers}", "-include", "Python.h", "-xc", os.devnull]
    if run_child([compiler, *options]).startswith("unusable"):
        return f"unusable ({compiler} cannot compile Python.h)"
    return compiler


def run_child(
    command: Sequence[str],
    environment: Mapping[str, str] = os.environ,
    timeout_seconds: float = ANSWER_SECONDS,
) -> str:
    """Run a command and return its output, or `unusable (REASON)` if it fails or times out.

    Checks run in a subprocess because importing a broken MPI or torch may crash.
    """
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as child:
        try:
            out, err = child.communicate(timeout=timeout_seconds)
        except subprocess.TimeoutExpired:
            # Unlike SIGKILL, SIGTERM lets mpirun stop its workers on other hosts too.
            child.terminate()
            return f"unusable (no answer within {timeout_seconds:g} s)"
    if child.returncode == 0:
        return out.strip()
    lines = [line for line in err.splitlines() if line.strip(" -=")]
    return f"unusable ({lines[-1].strip() if lines else f'exit code {child.returncode}'})"
