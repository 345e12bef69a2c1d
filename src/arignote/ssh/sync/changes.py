"""What the hosts tell each other about a path."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from arignote.ssh.disk.listing import Entry, Type

HOME = 0
"""The number of the user's folder among the disks. The mirrors follow."""
FOLDER = "folder"
"""The content id of all folders."""
START = "start:"
"""The content id of a file that was there when the workers started is this text and its path."""

OPEN, LATER, OBSTRUCTED = "it is open for writing", "later", "something is in its way"
"""Why a disk has not taken a change. Any other text is an error of that disk."""


class Change(NamedTuple):
    """What a host has done to a path. If it was no removal, it is a *version* of that path."""

    path: str
    entry: Entry | None = None
    """It is None for a removal."""
    content_id: str = ""
    """Names the contents, and so stays with a file that is renamed."""
    base: str = ""
    """The content id that the host had at this path before."""
    host: int = HOME
    time: float = 0.0
    """When it was made, by the user's clock."""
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


def change_in(fields: Sequence[Any]) -> Change:
    """Return the change that has become this JSON."""
    path, entry, *rest = fields
    return Change(path, entry and Entry(*entry), *rest)
