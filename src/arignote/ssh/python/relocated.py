"""Helpers for a process that runs in a copy of the local Python environment on a remote host."""

from __future__ import annotations

import fcntl
import os
import re
import sys
from collections.abc import Mapping
from functools import cache

_FOUND = re.match(r"(.*/arignote/pythons/[0-9a-f]{16})/root/", sys.executable)
_SEARCH_PATHS = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH")
_PREFIXES = ("VIRTUAL_ENV", "CONDA_PREFIX")


@cache
def hold() -> None:
    """Lock the copied Python environment, so that it is not deleted while this process runs."""
    if _FOUND:
        fcntl.flock(os.open(f"{_FOUND[1]}/used", os.O_RDONLY), fcntl.LOCK_SH)


def pointed_at_copy(offered: Mapping[str, str]) -> dict[str, str]:
    """Rewrite `PATH` and similar environment variables to point into the copied Python."""
    variables = dict(offered)
    if not _FOUND:
        return variables
    for name in variables.keys() & {*_SEARCH_PATHS, *_PREFIXES}:
        folders = []
        for folder in variables[name].split(os.pathsep):
            moved = f"{_FOUND[1]}/root{folder}"
            is_copied = folder.startswith("/") and os.access(moved, os.F_OK)
            # The copy has only a few of the files in a directory such as /usr/bin.
            is_replaced = is_copied and name in ("PYTHONPATH", *_PREFIXES)
            if is_copied:
                folders.append(moved)
            if not is_replaced:
                folders.append(folder)
        variables[name] = os.pathsep.join(folders)
    return variables
