"""What the hosts tell each other about a path."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from arignote.ssh.disk.listing import Entry, Type

HOME = 0
"""The number of the user's folder among the disks. The mirrors follow."""
FOLDER = "folder"
"""The content id of all folders."""
START = "start:"
"""The content id of a file that was there when the workers started is this text and its path."""


class Why(Enum):
    """Why a disk has not taken a change, or has not given a version."""

    OPEN = "the file is open for writing"
    LATER = "later"
    OBSTRUCTED = "another file or directory is in the way"
    STALE = "the file changed in the meantime"
    FULL = "there is not enough disk space"

    def __str__(self) -> str:
        return self.value


Problem = Why | str
"""A text is an error of that disk, and an empty one means success."""


class Change(NamedTuple):
    """What a host has done to a path. If it was no removal, it is a *version* of that path."""

    path: str
    entry: Entry | None = None
    """It is None for a removal."""
    content_id: str = ""
    """Names the contents, and so stays with a file that is renamed."""
    base: str = ""
    """The content id that the host had at this path before."""
    disk: int = HOME
    time: float = 0.0
    """When it was made, by the user's clock."""
    placed_at: float = 0.0
    """If it has come with a whole folder, when that was put into its place."""
    barriers: int = 0
    """How many barriers all workers of the host had entered by then."""
    by_worker: bool = False
    """Whether we know that the run has made it. Otherwise it may be the user's own work."""
    has_read_base: bool = False
    is_edit: bool = False
    """Whether a worker has changed parts of the file in place."""
    is_snapshot: bool = False
    """Whether the file was still open, and travels as it is."""
    is_lazy: bool = False
    is_private: bool = False
    """Whether it must not reach a mirror."""
    is_unannounced: bool = False
    """Whether it is a removal in a mirror that may be no part of the run; see `deletions.py`."""
    is_deferred: bool = False
    """Whether it is only lazy because it seems to be no part of the run; see `unknown.py`."""
    may_be_append: bool = False
    """Whether a shell or a native library opened the file, so that we do not know the mode."""

    @property
    def is_file(self) -> bool:
        """Whether it has contents that can be fetched."""
        return self.entry is not None and self.entry.type == Type.FILE

    @property
    def size(self) -> int:
        """The number of its bytes."""
        return self.entry.size if self.entry else 0


class Move(NamedTuple):
    """A file or a folder has been renamed. Without a `target`, it has left the working folder."""

    source: str
    target: str
    time: float
    is_folder: bool


class Report(NamedTuple):
    """What a disk has recorded since its last report."""

    changes: list[Change]
    moves: list[Move]
    closed: list[str]
    """The files that had kept out another host's version, and are closed now."""
    total: int
    """The number of all its changes so far."""


class Lines(NamedTuple):
    """The bytes that have made `version` of a log, from `offset` on."""

    version: Change
    offset: int
    starts_anew: bool
    """Whether the writer has emptied the file first."""
    data: bytes
    is_cut: bool = False
    """Whether more lines were there than one message takes."""
