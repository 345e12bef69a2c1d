"""Adjust file and directory timestamps on every host to match the local host's clock.

Scripts find their newest checkpoint by these times, and the Trainer deletes the oldest directory.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from arignote.ssh.disk.changes import FOLDER, Change
from arignote.ssh.disk.listing import (
    Entry,
    Type,
    entry_at,
    file_time_ns,
    has_only_folders_above,
    parent_of,
)
from arignote.ssh.disk.writers import leased

_LEAST_SECONDS = 0.05
"""Smaller clock offsets are ignored, because they may be measurement errors."""


class Clock:
    """Corrects the timestamps under `root` for this host's clock offset from the local host.

    Attributes:
        ahead_seconds: how far this host's clock is ahead of the local host's.
        begun_ns: the start time on this host. Earlier timestamps were not set by this run.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self.ahead_seconds = 0.0
        self.begun_ns = file_time_ns()

    def correct(self, path: str, entry: Entry | None) -> Entry | None:
        """Convert a path's mtime to the local host's clock if needed, and return its metadata."""
        if abs(self.ahead_seconds) < _LEAST_SECONDS or not entry or entry.type == Type.SYMLINK:
            return entry
        ahead_ns, age_ns = int(1e9 * self.ahead_seconds), entry.ctime_ns - entry.mtime_ns
        # The ctime always uses this host's clock, so it shows if the mtime is already corrected.
        if entry.mtime_ns < self.begun_ns or abs(age_ns - ahead_ns) < abs(age_ns):
            return entry
        # Hold a file lease, or setting the mtime could hide a concurrent write.
        with suppress(OSError), leased(self._root / path) as is_open:
            if not is_open and entry_at(self._root, path) == entry:
                os.utime(self._root / path, ns=(entry.mtime_ns - ahead_ns,) * 2)
                now = entry_at(self._root, path)
                return now if now and now.inode == entry.inode else entry
        return entry


@contextmanager
def keeping_times(root: Path, changes: Sequence[Change]) -> Iterator[None]:
    """Set directory mtimes to the time of the original changes, not the time they arrived."""
    times: dict[str, int] = {}
    for change in changes:
        if (parent := parent_of(change.path)[:-1]) not in times:
            # Always advance the mtime, since Python's import system uses it to notice new modules.
            times[parent] = entry.mtime_ns + 1000 if (entry := entry_at(root, parent)) else 0
        if change.entry:
            folder = change.path if change.content_id == FOLDER else parent
            if folder == parent or not os.path.lexists(root / folder):
                times[folder] = max(times.get(folder, 0), change.entry.mtime_ns)
    yield
    for folder, time_ns in times.items():
        if folder and time_ns and has_only_folders_above(root, f"{folder}/"):
            with suppress(OSError):
                os.utime(root / folder, ns=(time_ns, time_ns))
