"""The RPC interfaces that synchronize files between the launcher and the hosts during a run.

A *disk* is one copy of a synchronized directory: the original on the local host, or a mirror (a
remote host's cached copy). Any request may raise an OSError.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import NamedTuple, Protocol

from arignote.ssh.disk.changes import Change, ChangeReport, Lines, Problem
from arignote.ssh.disk.listing import Entry
from arignote.ssh.disk.staging import Piece
from arignote.ssh.rpc.interfaces import quick
from arignote.ssh.worker.protocol import Access


class Claim(Enum):
    """Specifies whether a worker's write should start syncing a file next to a path argument.

    Such a file, like `run.log` for `run`, is called a sibling; see `sync/siblings.py`.
    """

    WRITES = auto()
    IF_NEW = auto()
    """Only if the file is new, because the worker might just read an existing file."""
    NONE = auto()
    """Never, because the worker is only renaming the user's files."""


class Offer(NamedTuple):
    """A host's reply when it is offered a file: whether it needs the data and can store it."""

    has_all: bool = False
    """Whether the host already has the complete data."""
    is_open: bool = False
    """Whether the file is open, so that the version cannot be applied now."""
    old_id: str = ""
    old_size: int = 0
    """`old_id` and `old_size` describe an older file, which may be a prefix of the new version."""
    has_room: bool = True


class Read(NamedTuple):
    """The result of reading file chunks: the data that was read, and the errors by content ID."""

    problems: dict[str, Problem]
    data: bytes


class Remains(NamedTuple):
    """The files on a remote host that could not be synced before its workers exited."""

    incomplete: list[Change]
    """The files that were still open or may be truncated."""
    outside: list[tuple[str, str]]
    """The files written under another host's working directory, as (directory, relative path)."""


class Disk(Protocol):
    """RPC requests to one host's copy of a synchronized directory; see `sync/service.py`."""

    def offer(self, versions: Sequence[Change]) -> list[Offer]:
        """Offer new file versions to this host, and return how much of each it already has."""

    def digest(self, content_id: str, size: int) -> str:
        """Hash the first `size` bytes of a file version, or return "" if they are unavailable."""

    def reuse(self, old: str, new: str, total: int) -> bool:
        """Reuse the existing file version `old` as the first part of the incoming version `new`.

        Return False if `old` has changed, in which case all of `new` must be sent.
        """

    def read(self, pieces: Sequence[Piece]) -> Read:
        """Read byte ranges of file versions. Each piece's key is a content ID."""

    def stage(self, pieces: Sequence[Piece], data: bytes) -> None:
        """Write incoming file chunks to the staging area, where workers cannot see them."""

    def unstage(self, keys: Collection[str]) -> None:
        """Discard these files from the staging area."""

    def apply(
        self, changes: Sequence[Change], seen: int, kept: Collection[str]
    ) -> dict[str, Problem]:
        """Apply file changes on this host, and return the reason for each path that failed.

        See `Transition.apply` for `seen` and `kept`.
        """

    def deliver(self, version: Change, seen: int) -> Problem:
        """Replace the placeholder of an on-demand file with its downloaded contents."""

    def note_arrivals(self, arrivals: Sequence[tuple[Change, Entry | None]]) -> None:
        """Record that these file versions have been copied back to the local host.

        Each version is paired with the metadata of its file on the local host.
        """

    def look(self, path: str, reads: bool) -> bool:
        """Report this host's pending file changes, and return whether `path` exists here.

        The launcher sends this request when a worker on another host needs `path`.
        """

    def is_locked(self, path: str) -> bool:
        """Return whether a process holds a lock on this host's copy of a file."""

    def clock(self) -> float:
        """Return the host's wall-clock time."""

    def set_clock(self, ahead_seconds: float) -> None:
        """Record how many seconds this host's clock is ahead of the local host's clock."""

    def finish(self, has_succeeded: bool) -> Remains:
        """Report a remote host's final file changes after its workers have exited."""

    def settle(self, lacking: Collection[str]) -> None:
        """Mark this host's files as copied back, except for the content IDs in `lacking`."""


class Launcher(Protocol):
    """RPC requests from a host's file sync service to the launcher; see `sync/requests.py`."""

    @quick
    def publish(self, report: ChangeReport | None, count: int, lines: Sequence[Lines]) -> list[str]:
        """Submit a host's file changes and new log lines to the launcher.

        Return the paths of the logs whose lines the launcher could not append yet.
        """

    @quick
    def try_barrier(self, why_unwatched: str) -> float | None:
        """Return the result of `barrier` if there is nothing to wait for, and otherwise None.

        `why_unwatched` is the reason why inotify does not work on the calling host, if any.
        """

    def barrier(self) -> float:
        """Wait until all hosts have received all pending file changes.

        Return the result of `backlog_seconds`.
        """

    def backlog_seconds(self) -> float:
        """Estimate how many seconds a worker may have to wait for a checkpoint download."""

    def catch_up(self, path: str, access: Access) -> bool:
        """Wait for other hosts' changes to `path`, and return whether there were any."""

    def claim(self, path: str, claim: Claim) -> list[str]:
        """Report that a worker will write a file whose name starts with a path argument.

        Return the paths that are synced from now on as a result.
        """

    def flush(self, path: str | None) -> None:
        """Wait until all hosts have received the pending changes to `path` and its contents.

        If `path` is None, wait until the local host has received all pending changes.
        """

    def fetch(self, path: str, waits: bool) -> str:
        """Download an on-demand file from the local host, and return an error message or ""."""

    def excluded(self, paths: list[str]) -> list[str]:
        """Return the paths that `.arignoteignore` excludes."""

    def is_under_way(self, content_id: str) -> bool:
        """Return whether a file version is currently being transferred to the local host."""

    def lock(self, path: str) -> bool:
        """Extend a worker's file lock to all hosts, or return False if another host holds it."""

    def order(self, original: str, folder: str, names: list[str]) -> list[str]:
        """Sort a directory's file names in the order in which the local host lists them."""
