"""Whether Triton has what it needs: it compiles a small C module before its first kernel."""

from __future__ import annotations

import os
import shutil
import sysconfig
from collections.abc import Mapping
from pathlib import Path

NONE_FOUND = "there is neither gcc nor clang"
PREBUILT = "arignote-prebuilt-cc"
"""A `CC` of this name hands out the module that the launcher has compiled, and needs no headers."""


def find(environment: Mapping[str, str]) -> str | None:
    """Return the compiler that Triton would use with these variables."""
    names = [environment["CC"]] if environment.get("CC") else ["gcc", "clang"]
    found = (shutil.which(name, path=environment.get("PATH", os.defpath)) for name in names)
    return next(filter(None, found), None)


def problem(environment: Mapping[str, str]) -> str:
    """Return what Triton would miss with these variables, or an empty text. It runs no program."""
    if (compiler := find(environment)) is None:
        return f"CC={environment['CC']} is no program" if environment.get("CC") else NONE_FOUND
    if compiler.endswith(PREBUILT):
        return ""
    headers = sysconfig.get_path("include")
    return "" if Path(headers, "Python.h").is_file() else f"{headers} has no Python.h"


def warning(host: str, why: str, *, runs_copy: bool = False) -> str:
    """Return the line for a host with GPUs that has this `problem`."""
    advice = "run `sudo apt install gcc python3-dev` there"
    if runs_copy:
        # A copy of the launcher's Python has the launcher's headers.
        here = "run `sudo apt install python3-dev` on this host"
        advice = here if "Python.h" in why else "run `sudo apt install gcc libc6-dev` there"
    return (
        f"{host} has no usable C compiler for Triton ({why}), so torch.compile and TRL's losses "
        f"fail on its GPUs, and qsgd and trickle are slower: {advice}"
    )
