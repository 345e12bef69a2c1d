"""Which files come back from the hosts: a pure function of what each has written and deleted."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from arignote.ssh.files.listing import Entry, Listing, Type

_DOUBT_SECONDS = 0.05
"""We learn of a deletion a little late. If in doubt, a file was written after it, and stays."""


@dataclass(frozen=True)
class Changes:
    """What has happened on one disk since the workers have started."""

    written: Listing
    deleted: Collection[str] = ()
    """The paths that were there at the start, and are gone."""
    removed_at: Mapping[str, float] = field(default_factory=dict)
    """When paths that are gone were deleted, by the launcher's clock."""
    ahead_seconds: float = 0.0
    """How far the times in `written` are ahead of the launcher's clock."""


@dataclass(frozen=True)
class Plan:
    """What becomes of each path. A disk is its index."""

    winners: dict[str, int]
    """The disk whose version the working folder gets or keeps."""
    losers: list[tuple[str, int]]
    """The versions of files that are kept aside, unless they equal the winner's."""
    deleted: list[str]
    """What must leave the working folder, each folder after its contents."""


def merge(disks: Sequence[Changes], here: int) -> Plan:
    """Return the plan; an earlier disk wins, and `here` is that of the user's working folder."""
    winners: dict[str, int] = {}
    losers = []
    deleted = {path for index, one in enumerate(disks) if index != here for path in one.deleted}
    for index, own in enumerate(disks):
        others = [one for one in disks if one is not own]
        for path, entry in own.written.items():
            if _was_deleted_later(path, entry, own, others):
                deleted.update([path] if index == here else [])
            elif winners.setdefault(path, index) != index and entry.type != Type.FOLDER:
                losers.append((path, index))
    return Plan(winners, losers, sorted(deleted - winners.keys(), reverse=True))


def _was_deleted_later(path: str, entry: Entry, own: Changes, others: Sequence[Changes]) -> bool:
    """Return whether another host has deleted the path or a folder above it since."""
    written_at = entry.mtime_ns / 1e9 - own.ahead_seconds
    paths = [path, *map(str, PurePosixPath(path).parents)]
    times = (one.removed_at[name] for one in others for name in paths if name in one.removed_at)
    return any(removed_at > written_at + _DOUBT_SECONDS for removed_at in times)
