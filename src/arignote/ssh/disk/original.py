"""A folder of the user that has mirrors: the working folder, or one with paths outside it."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.worker.protocol import WORKING
from arignote.ssh.worker.scope import Scope


class Original(NamedTuple):
    """The part `scope` of the folder `root`."""

    key: str
    """It names the folder in all requests of a run."""
    root: Path
    scope: Scope
    working: Path
    """The working folder, whose `.arignote` serves all others too."""

    @classmethod
    def of_working(cls, root: Path) -> Original:
        """Return the working folder."""
        return cls(WORKING, root, Scope(), root)

    def covers(self, path: Path) -> bool:
        """Return whether an absolute path is copied with this folder."""
        return path.is_relative_to(self.root) and self.scope.covers(
            str(path.relative_to(self.root))
        )

    def other_file_system(self) -> Path | None:
        """Return a writable folder on our paths' file system, unless `working` is on it too."""
        with suppress(OSError):
            named = self.root / self.scope.fields()[0][0]
            device = (named if named.is_dir() else self.root).stat().st_dev
            for folder in (self.root, named) if device != self.working.stat().st_dev else ():
                if folder.stat().st_dev == device and os.access(folder, os.W_OK):
                    return folder
        return None

    @property
    def prefix(self) -> str:
        """What must precede a relative path to make it one that the user can open."""
        return "" if self.scope.is_whole else str(self.root).rstrip("/") + "/"
