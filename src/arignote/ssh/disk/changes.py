"""Records of file changes, which hosts exchange to synchronize files during a run.

A *disk* is one copy of a synchronized directory: either the original on the local host, or a mirror
(a remote host's cached copy).
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from arignote.ssh.disk.listing import Entry, Type

HOME = 0
"""The disk index of the original directory on the local host. Mirrors have higher indexes."""
FOLDER = "folder"
"""The content ID that all directories share."""
START = "start:"
"""The content ID of a file that existed when the workers started is this prefix plus its path."""


class ProblemKind(Enum):
    """The reason why a host could not apply a file change or provide a version of a file."""

    OPEN = "the file is open for writing"
    LATER = "later"
    OBSTRUCTED = "another file or directory is in the way"
    STALE = "the file changed in the meantime"
    FULL = "there is not enough disk space"

    def __str__(self) -> str:
        return self.value


Problem = ProblemKind | str
"""A `ProblemKind` or an error message from the host. An empty string means success."""


class Change(NamedTuple):
    """A change to a path on one host: either a deletion or a new version of the file."""

    path: str
    entry: Entry | None = None
    """The new metadata, or None for a deletion."""
    content_id: str = ""
    """Identifies the contents, and therefore stays the same when a file is renamed."""
    base: str = ""
    """The content ID that the host had at this path before the change."""
    disk: int = HOME
    time: float = 0.0
    """When the change was made, according to the local host's clock."""
    placed_at: float = 0.0
    """If the path arrived with a whole directory, when that directory was moved into place."""
    barriers: int = 0
    """How many barriers all workers on the host had entered at the time of the change."""
    by_worker: bool = False
    """Whether the change is known to come from the run. If not, the user may have made it."""
    has_read_base: bool = False
    """Whether the writer had read or appended to the version `base`."""
    is_edit: bool = False
    """Whether a worker modified parts of the file in place."""
    is_snapshot: bool = False
    """Whether the file was still open, so that its current contents are sent."""
    is_lazy: bool = False
    """Whether remote hosts get a placeholder and only download the file on demand."""
    is_private: bool = False
    """Whether the file must not be sent to a mirror."""
    is_unannounced: bool = False
    """Whether this is a deletion in a mirror that may not come from the run; see `deletions.py`."""
    is_deferred: bool = False
    """Whether the file is lazy only because it seems unrelated to the run; see
    `non_worker_files.py`."""
    may_be_append: bool = False
    """Whether a shell or a native library opened the file, so that we do not know the mode."""

    @property
    def is_file(self) -> bool:
        """Whether the new version is a regular file, whose contents can be fetched."""
        return self.entry is not None and self.entry.type == Type.FILE

    @property
    def size(self) -> int:
        """The file size in bytes, or 0 for a deletion."""
        return self.entry.size if self.entry else 0


class Move(NamedTuple):
    """A file or directory rename. An empty `target` means it was deleted or left the tree."""

    source: str
    target: str
    time: float
    is_folder: bool


class ChangeReport(NamedTuple):
    """The file changes that a host has recorded in a synced directory since its last report."""

    changes: list[Change]
    moves: list[Move]
    closed: list[str]
    """The files that blocked another host's version while they were open, and are now closed."""
    total: int
    """The total number of changes that this copy has recorded so far."""


class Lines(NamedTuple):
    """A chunk of data that was appended to a log file at byte `offset`."""

    version: Change
    offset: int
    starts_anew: bool
    """Whether the writer truncated the file first."""
    data: bytes
    is_cut: bool = False
    """Whether there were more lines than fit into one message."""
