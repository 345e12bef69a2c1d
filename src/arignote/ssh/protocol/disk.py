"""What the launcher and the service of each disk ask each other. Any request may raise OSError."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import NamedTuple, Protocol

from arignote.ssh.disk.changes import Change, Lines, Problem, Report
from arignote.ssh.disk.listing import Entry
from arignote.ssh.disk.staging import Piece
from arignote.ssh.rpc.interfaces import quick
from arignote.ssh.worker.protocol import Access


class Claim(Enum):
    """Whether a worker's write lets a sibling count as named; see `sync/siblings.py`."""

    WRITES = auto()
    IF_NEW = auto()
    """It may only read a file that exists."""
    NONE = auto()
    """It only gives the user's files another name."""


class Offer(NamedTuple):
    """What a disk has of a version that it is to get."""

    has_all: bool = False
    is_open: bool = False
    """Whether it could not take the version now."""
    old_id: str = ""
    old_size: int = 0
    """These two describe an earlier file, which may be the version's beginning."""
    has_room: bool = True


class Read(NamedTuple):
    """The problems of some pieces by their keys, and the bytes of all others."""

    problems: dict[str, Problem]
    data: bytes


class Remains(NamedTuple):
    """What a mirror has not published when its workers have ended."""

    incomplete: list[Change]
    outside: list[tuple[str, str]]
    """The alias and the path of each file that was written outside the mirror."""


class Disk(Protocol):
    """The launcher's requests to one copy of a folder. `sync/service.py` answers."""

    def offer(self, versions: Sequence[Change]) -> list[Offer]:
        """Return what this disk has of each version."""

    def digest(self, content_id: str, size: int) -> str:
        """Return a hash of a version's first bytes; it is empty if this disk lacks them."""

    def reuse(self, old: str, new: str, total: int) -> bool:
        """Stage the version `old` as the beginning of `new`; return False if it has changed."""

    def read(self, pieces: Sequence[Piece]) -> Read:
        """Return pieces of versions, whose keys are content ids."""

    def stage(self, pieces: Sequence[Piece], data: bytes) -> None:
        """Store these pieces out of sight."""

    def unstage(self, keys: Collection[str]) -> None:
        """Forget these staged files."""

    def apply(
        self, changes: Sequence[Change], seen: int, kept: Collection[str]
    ) -> dict[str, Problem]:
        """Make these changes; return why some paths have not taken theirs."""

    def deliver(self, version: Change, seen: int) -> Problem:
        """Replace a placeholder by its staged file."""

    def note_arrivals(self, arrivals: Sequence[tuple[Change, Entry | None]]) -> None:
        """These versions of a mirror have reached the user's folder, which has these entries."""

    def look(self, path: str, reads: bool) -> bool:
        """Publish, since a worker needs a path; return whether this disk has anything there."""

    def is_locked(self, path: str) -> bool:
        """Return whether a process holds the lock of this disk's copy of a file."""

    def clock(self) -> float:
        """Return the time of day on this disk's host."""

    def set_clock(self, ahead_seconds: float) -> None:
        """Take note of how far that clock is ahead of the user's."""

    def finish(self, has_succeeded: bool) -> Remains:
        """Publish a mirror's last changes."""

    def settle(self, lacking: Collection[str]) -> None:
        """All of a mirror's versions have been dealt with, except for these content ids."""


class Launcher(Protocol):
    """The requests of one disk's service to the launcher. `sync/requests.py` answers."""

    @quick
    def publish(self, report: Report | None, count: int, lines: Sequence[Lines]) -> list[str]:
        """Take a mirror's changes and its logs' new lines; return the logs whose lines wait."""

    @quick
    def try_barrier(self, why_unwatched: str) -> float | None:
        """Like `barrier`, but return None if it may have to wait, and so needs a thread."""

    def barrier(self) -> float:
        """Wait until all folders' disks have all changes so far; return the `backlog_seconds`."""

    def backlog_seconds(self) -> float:
        """Return how long a worker may have to wait for files."""

    def catch_up(self, path: str, access: Access) -> bool:
        """Wait for what the others have done to a path; return whether there was anything."""

    def claim(self, path: str, claim: Claim) -> list[str]:
        """A worker is about to write in a sibling; return the paths that count as named by that."""

    def flush(self, path: str | None) -> None:
        """Wait until all disks agree on a path; without one, until all files are at home."""

    def fetch(self, path: str, waits: bool) -> str:
        """Replace a placeholder by the file in the user's folder; return the error, if any."""

    def excluded(self, paths: list[str]) -> list[str]:
        """Return the paths that `.arignoteignore` excludes."""

    def is_under_way(self, content_id: str) -> bool:
        """Return whether a version of this mirror is travelling to the user's folder."""

    def lock(self, path: str) -> bool:
        """A worker has locked its copy of a file; return False if another host holds that lock."""

    def order(self, original: str, folder: str, names: list[str]) -> list[str]:
        """Return a folder's names in the order in which the launcher's host lists them."""
