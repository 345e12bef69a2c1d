"""A folder of the user that has mirrors: the working folder, or one with paths outside it."""

from __future__ import annotations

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

    @property
    def prefix(self) -> str:
        """What must precede a relative path to make it one that the user can open."""
        return "" if self.scope.is_whole else str(self.root).rstrip("/") + "/"
