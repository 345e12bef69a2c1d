"""Resolve conflicts between file versions from different hosts. This module does no I/O.

The *head* of a path is what one shared disk would have there. All disks move toward the heads.

**Invariant: a closed version is only given up for a change whose host had that version.** Any other
version that does not stay the head is a *loser*. Its bytes are kept until the run ends, and then
lie in `.arignote/aside`. A loser only goes earlier if its own host writes the path again, or if the
path is deleted, because one disk would then have neither version.

Of concurrent writes, the user's wins, and then that of the lowest rank. Otherwise the later does.
So clocks may choose between two versions, but a wrong clock never destroys one.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto

from arignote.ssh.disk.changes import FOLDER, Change, Move

_SAME_SAVE_SECONDS = 1.0
_SLOW_DISK_RATE = 50e6
"""Saves in the same step end within `_SAME_SAVE_SECONDS` plus the write time at this rate."""
_CLOCK_ERROR_SECONDS = 0.1


class Outcome(Enum):
    """The result of comparing a change with the current version (head) of its file."""

    FOLLOWS = auto()
    """The change becomes the head, and the old head is discarded."""
    WINS = auto()
    """The change becomes the head, and the old head is a loser."""
    LOSES = auto()
    """The head stays. Unless the change is a removal, it is a loser."""


def decide(head: Change, change: Change, ranks: Sequence[int]) -> Outcome:
    """Resolve `change` against the current version `head`. `ranks` has each disk's lowest rank."""
    if head.entry is None:
        # Nothing can be lost. Whether a deletion has come after this write is up to `precedes`.
        return Outcome.FOLLOWS
    if head.content_id == change.content_id or (head.content_id == FOLDER and not change.entry):
        # Both hosts made the same change, or a directory is removed, which only works if empty.
        return Outcome.FOLLOWS
    if head.is_private and not head.by_worker and change.disk != head.disk:
        # No other host has seen the user's secret, whatever base it names.
        return Outcome.LOSES
    if change.base == head.content_id and (not change.entry or is_later(change, head)):
        # The host had the head and has replaced or removed it, just as on one disk.
        return Outcome.FOLLOWS
    if not change.entry:
        # The host has removed some other version, so the invariant protects the head.
        return Outcome.LOSES

    # The writes are concurrent. On one disk chance would decide, and we choose alike in every run.
    def priority(version: Change) -> int:
        return ranks[version.disk] if version.by_worker else -1

    return Outcome.WINS if priority(change) <= priority(head) else Outcome.LOSES


def decide_excluded(head: Change, change: Change, ranks: Sequence[int]) -> Outcome:
    """Like `decide`, for a remote change to a path that `.arignoteignore` excludes.

    The remote host never had the head, but a complete new file still replaces it, as it would on
    one disk. Otherwise a checkpoint would mix old shards with new ones.
    """
    if not (head.entry and change.entry) or FOLDER in (head.content_id, change.content_id):
        return decide(head, change, ranks)
    if change.has_read_base and change.base != head.content_id:
        # The worker has appended to a file that it could not see, so it only has the new part.
        return Outcome.LOSES
    if not head.by_worker and head.time < change.time:
        return Outcome.FOLLOWS  # `Transition` backs up the local file.
    outcome = decide(head._replace(is_private=False), change._replace(base=head.content_id), ranks)
    # A shell's `>>` looks like a complete new file, so the version that it replaces must be kept.
    may_be_part = change.may_be_append and change.base != head.content_id and not change.is_lazy
    return Outcome.WINS if outcome is Outcome.FOLLOWS and may_be_part else outcome


def is_later(change: Change, head: Change) -> bool:
    """Return whether `change` is a later write than `head`, rather than part of the same save.

    If all workers save under one name, the fastest one's file reaches the others before they
    write. Letting the slowest win would be correct too, but would send its whole file.
    """
    if change.disk == head.disk or not change.by_worker:
        return True
    if change.barriers > head.barriers or change.has_read_base:
        return True
    return change.time - head.time > _SAME_SAVE_SECONDS + change.size / _SLOW_DISK_RATE


def precedes(version: Change, move: Move) -> bool:
    """Return whether a worker wrote `version` clearly before the rename or deletion `move`.

    In doubt it does not, so a later write survives. A worker first waits for the files under way,
    so this is for the user and other programs. A deletion makes a loser of the version: for all
    we know, it is the second half of the user's `mv` to another disk.
    """
    made_at = max(version.time, version.placed_at)
    return version.by_worker and made_at < move.time - _CLOCK_ERROR_SECONDS
