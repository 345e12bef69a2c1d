"""Describe a directory on the local host that is synchronized with the remote hosts.

This is either the working directory or a directory that contains paths outside of it.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.worker.protocol import WORKING
from arignote.ssh.worker.scope import Scope


class Original(NamedTuple):
    """A local directory that is copied to remote hosts. Only the paths in `scope` are copied."""

    key: str
    """Identifies the directory in all requests of a run."""
    root: Path
    scope: Scope
    working: Path
    """The working directory, whose `.arignote` is also used for all other directories."""

    @classmethod
    def of_working(cls, root: Path) -> Original:
        """Return the `Original` that represents the whole working directory `root`."""
        return cls(WORKING, root, Scope(), root)

    def covers(self, path: Path) -> bool:
        """Return whether an absolute path is among the paths copied from this directory."""
        return path.is_relative_to(self.root) and self.scope.covers(
            str(path.relative_to(self.root))
        )

    def other_file_system(self) -> Path | None:
        """Return a writable directory on the same file system as the synchronized paths.

        Return None if there is none, or if the working directory is on that file system too.
        """
        with suppress(OSError):
            named = self.root / self.scope.fields()[0][0]
            device = (named if named.is_dir() else self.root).stat().st_dev
            for folder in (self.root, named) if device != self.working.stat().st_dev else ():
                if folder.stat().st_dev == device and os.access(folder, os.W_OK):
                    return folder
        return None

    @property
    def prefix(self) -> str:
        """This directory's path with a trailing slash, or "" if it is the working directory."""
        return "" if self.scope.is_whole else str(self.root).rstrip("/") + "/"

    @property
    def short_prefix(self) -> str:
        """The `prefix` for messages, with the home directory abbreviated as `~`."""
        rest = self.prefix.removeprefix(f"{Path.home()}/")
        return rest if rest == self.prefix else f"~/{rest}"
