"""The variables of the workers on another host than the launcher's."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path

_SEARCH_PATHS = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH")
_ENVIRONMENTS = ("VIRTUAL_ENV", "CONDA_PREFIX")


def with_offered(
    own: Mapping[str, str], offered: Mapping[str, str]
) -> tuple[dict[str, str], list[str]]:
    """Return this host's variables with the launcher's, except for paths that this host lacks.

    The second result has the names of the variables that were left out and are worth a line.
    """
    environment, lacking = dict(own), []
    for name, value in offered.items():
        if name in _SEARCH_PATHS:
            first = [str(Path(sys.executable).parent)] if name == "PATH" else []
            theirs = own[name].split(os.pathsep) if own.get(name) else []
            folders = [*first, *value.split(os.pathsep), *theirs]
            environment[name] = os.pathsep.join(dict.fromkeys(filter(_exists, folders)))
        elif not value.startswith("/") or _exists(value) or _is_in_working_folder(value):
            environment[name] = value
        elif name not in _ENVIRONMENTS:
            lacking.append(name)
    return environment, lacking


def _exists(path: str) -> bool:
    # Unlike `Path.exists`, it raises no error for another user's home.
    return os.access(path or os.curdir, os.F_OK)


def _is_in_working_folder(path: str) -> bool:
    return Path(path).is_relative_to(Path.cwd())
