"""What a worker asks the service of its disk. `sync/for_workers.py` answers and explains it.

A path is relative to the working folder. One in another folder with mirrors begins with that
folder's key, as in `/2/results/model.pt`. Any request may raise an OSError.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Protocol

WORKING = "0"
"""The key of the working folder."""


class Access(Enum):
    """What a worker is about to do with a path, and so which changes it must wait for."""

    LOOK = auto()
    """It has not found the path."""
    READ = auto()
    """It has failed to open the file."""
    CHECK = auto()
    """It would succeed in reading the file, but another host may have a newer version."""
    LIST = auto()
    """It needs the names in the folder too."""
    MOVE = auto()
    """It needs all that lies below the path too."""
    WRITE = auto()
    """It needs the directory, or its parent, in order to create something there."""


class Need(Enum):
    """Why a worker's host may need a file's bytes."""

    ASKED = auto()
    """The worker opens the file, or calls `exists` on it."""
    CHECKED = auto()
    """It calls `isfile` or `access`, which it may do with each name of a listing."""
    PROGRAM = auto()
    """It starts a program that may read the file."""


class FolderRequests(Protocol):
    """The requests that the service of one folder can answer."""

    def enter_barrier(self, members: list[int], rank: int, mapped: list[str]) -> bool:
        """Report all that was done before a barrier; return whether other disks take part."""

    def leave_barrier(self) -> float:
        """Wait for the other disks' changes; return the `backlog_seconds`."""

    def backlog_seconds(self) -> float:
        """Return how long a worker may have to wait for files."""

    def catch_up(self, path: str, access: Access, insists: bool = False) -> bool:
        """Wait for what any host has done to a path so far; return False if we have not asked."""

    def claim(self, path: str) -> None:
        """Prepare for the creation of a folder or a link that may be, or lie in, a sibling."""

    def before_write(self, path: str, mode: str) -> None:
        """Prepare for an `open` in this mode."""

    def before_removal(self, path: str, target: str | None, or_below: bool) -> bool:
        """Prepare for a deletion or a rename; return whether `after_move` must follow."""

    def after_move(self, path: str) -> None:
        """Wait until the old name is free on all disks."""

    def lock(self, path: str) -> bool:
        """The worker has locked its copy of a file; return False if another host has that lock."""

    def has_raced(self, path: str, or_below: bool) -> bool:
        """Return whether another host has changed a path since the last barrier."""

    def fetch(self, path: str, waits: bool, need: Need = Need.ASKED) -> None:
        """Replace the placeholders at or below a path; all of them for an empty one."""

    def order(self, original: str, folder: str, names: list[str]) -> list[str]:
        """Return a folder's names in the order in which the launcher's host lists them.

        Args:
            original: a key, or the launcher's path of a folder that this host has itself.
        """

    def note_absolute(self, alias: str, folder: str) -> None:
        """The worker uses this folder under another host's name for the working folder."""


class Workers(FolderRequests, Protocol):
    """The requests of workers. `sync/router.py` answers."""

    def note_fork(self, pid: int, descriptors: list[int]) -> None:
        """A child of this process is about to inherit files that are open for writing."""
