"""Check for the C compiler and Python headers that Triton needs to build its helper module."""

from __future__ import annotations

import os
import shutil
import sysconfig
from collections.abc import Mapping
from pathlib import Path

NONE_FOUND = "neither gcc nor clang is installed"
PREBUILT = "arignote-prebuilt-cc"
"""The name of a fake compiler that outputs a prebuilt Triton module, and so needs no headers."""


def find(environment: Mapping[str, str]) -> str | None:
    """Return the path of the C compiler that Triton would use in this environment, if any."""
    names = [environment["CC"]] if environment.get("CC") else ["gcc", "clang"]
    found = (shutil.which(name, path=environment.get("PATH", os.defpath)) for name in names)
    return next(filter(None, found), None)


def problem(environment: Mapping[str, str]) -> str:
    """Return why Triton could not compile C code in this environment, or an empty string."""
    if (compiler := find(environment)) is None:
        return (
            f"CC={environment['CC']} is not an executable" if environment.get("CC") else NONE_FOUND
        )
    if compiler.endswith(PREBUILT):
        return ""
    headers = sysconfig.get_path("include")
    return "" if Path(headers, "Python.h").is_file() else f"Python.h is missing from {headers}"


def warning(host: str, why: str, *, runs_copy: bool = False) -> str:
    """Return the warning for a GPU host on which Triton has no usable C compiler."""
    headers = f"python{sysconfig.get_python_version()}-dev"
    advice = f"Run `sudo apt install gcc {headers}` on {host} to fix this."
    if runs_copy:
        # A copied Python environment gets its headers from the local host.
        here = f"Run `sudo apt install {headers}` on the local host to fix this."
        advice = (
            here
            if "Python.h" in why
            else f"Run `sudo apt install gcc libc6-dev` on {host} to fix this."
        )
    return (
        f"{host} has no usable C compiler for Triton ({why}), so torch.compile and TRL's loss "
        f"functions will fail on its GPUs, and the qsgd and trickle rules will be slower. {advice}"
    )
