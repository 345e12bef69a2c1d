"""Redirect imports from another host's directory to this host's copy of that directory.

This is needed after a call such as `sys.path.append("/home/me/job")`, because Python's import
system calls none of the functions that `file_patches.py` replaces.
"""

from __future__ import annotations

import os
import posix
import sys
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from typing import Any

from arignote.base.internals import registry
from arignote.ssh.worker.paths import Paths


def install(paths: Paths) -> None:
    """Add a `sys.path_hooks` entry and patch `SourceFileLoader` to use this host's paths."""
    # Never redirect this host's Python environment, which may be inside an old project clone.
    own, initialize = (f"{sys.prefix}/lib", f"{sys.base_prefix}/lib"), SourceFileLoader.__init__

    def located(path: Any) -> Any:
        if not isinstance(path, str) or path.startswith(own):
            return path
        ours = paths.located(path)
        return ours if ours is not path and posix.access(ours, os.F_OK) else path

    def find_importer(path: str) -> Any:
        if (ours := located(path)) is not path:
            for hook in (hook for hook in sys.path_hooks if hook is not find_importer):
                with suppress(ImportError):
                    return hook(ours)
        raise ImportError(path)

    def initialize_located(self: SourceFileLoader, fullname: str, path: str) -> None:
        initialize(self, fullname, located(path))

    sys.path_hooks.insert(0, find_importer)
    # Drop the finders that were cached before this hook was installed, as for a .pth file.
    for path in [path for path in sys.path_importer_cache if located(path) is not path]:
        del sys.path_importer_cache[path]
    registry.replace(SourceFileLoader, "__init__", initialize_located)
