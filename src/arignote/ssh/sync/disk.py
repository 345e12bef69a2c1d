"""What one copy of the working folder had when we last looked, and what has changed since."""

from __future__ import annotations

import fcntl
import os
import signal
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

from arignote.ssh.disk.listing import (
    CACHES,
    Entry,
    Listing,
    Type,
    entry_at,
    is_cache,
    is_gone,
    parent_of,
)
from arignote.ssh.disk.tree import Scan, Tree, names_in, unpacked
from arignote.ssh.sync.watch import Reads, Writes

_COARSE_CLOCK = 5
"""CLOCK_REALTIME_COARSE, from which files get their times."""
_MOST_TICK_NS = 10_000_000


class Disk:
    """The entries of the folder `root`, beginning with those of `tree`.

    Args:
        is_watched: whether all writers run on this host, so that inotify sees them.
    """

    def __init__(self, root: Path, tree: Tree, *, is_watched: bool) -> None:
        self.root, self._tree, self._is_watched = root, tree, is_watched
        self._listings: dict[str, Listing] = {}
        self._writes, self.reads = Writes(root), Reads(root)
        self.is_complete = is_watched and all(map(self._writes.add, tree))
        """Whether inotify tells us of all changes. Otherwise each barrier must look at all."""
        # These watches come last, since their number is limited and they only serve a warning.
        all(map(self.reads.add, tree if self.is_complete else [""]))

    def get(self, path: str) -> Entry | None:
        """Return the entry that we know."""
        return self._listing(parent_of(path)).get(path)

    def set(self, path: str, entry: Entry | None) -> None:
        """Take note of a change."""
        if entry is None:
            self._listing(parent_of(path)).pop(path, None)
            return
        self._listing(parent_of(path))[path] = entry
        if entry.type == Type.FOLDER:
            self._watch(f"{path}/")

    def differences(self, also: Iterable[str] = ()) -> dict[str, Entry | None]:
        """Return the present entries that differ from ours. An empty path in `also` means all."""
        events = self._writes.take()
        if not (paths := {*events, *also}):
            return {}
        found = self._look_at(paths, events)
        # A further write within the same tick of the clock would leave a file's time unchanged.
        now = file_time_ns()
        fresh = {p: e.ctime_ns for p, e in found.items() if e and e.type == Type.FILE}
        if fresh := {p: t for p, t in fresh.items() if 0 <= t - now < _MOST_TICK_NS}:
            while file_time_ns() == now:
                time.sleep(0.0005)
            found |= {path: entry_at(self.root, path) or found[path] for path in fresh}
        return found

    def close(self) -> None:
        """Stop watching."""
        self._writes.close()
        self.reads.close()

    def _listing(self, folder: str) -> Listing:
        if folder not in self._listings:
            self._listings[folder] = unpacked(self._tree, [folder])
        return self._listings[folder]

    def _watch(self, folder: str) -> None:
        if self.is_complete:
            self.is_complete = self._writes.add(folder)
            self.reads.add(folder)

    def _look_at(
        self, paths: Iterable[str], written: Mapping[str, bool]
    ) -> dict[str, Entry | None]:
        found: dict[str, Entry | None] = {}
        seen, waiting = set[str](), list(paths)

        @cache
        def state_of(folder: str) -> bool | None:
            """Return whether a folder exists; None if it is, or lies in, a cache."""
            if not folder or not (above := state_of(parent_of(folder[:-1]))):
                return not folder or above
            entry = entry_at(self.root, folder[:-1])
            if entry is None and not is_gone(self.root / folder):
                return None
            exists = entry is not None and entry.type == Type.FOLDER
            return None if exists and is_cache(self.root / folder) else exists

        while waiting:
            if (path := waiting.pop()) in seen:
                continue
            seen.add(path)
            if not path:
                waiting += self._children("", exists=True)
                continue
            if (above := state_of(parent_of(path))) is None or path.rpartition("/")[2] in CACHES:
                continue
            old, new = self.get(path), entry_at(self.root, path) if above else None
            is_folder = new is not None and new.type == Type.FOLDER
            if is_folder and state_of(f"{path}/") is None:
                continue
            if new is None and above and not is_gone(self.root / path):
                continue
            if is_folder or (old is not None and old.type == Type.FOLDER):
                waiting += self._children(f"{path}/", exists=is_folder)
            # A copy may have the size and the time of the file that it overwrites.
            if identity(old) != identity(new) or (written.get(path) and old != new):
                found[path] = new
                # A new folder must be known before what is in it.
                waiting += [parent_of(path)[:-1]] if new and self._lacks_parent(path) else []
        return found

    def _lacks_parent(self, path: str) -> bool:
        return "/" in path and self.get(parent_of(path)[:-1]) is None

    def _children(self, folder: str, *, exists: bool) -> list[str]:
        """Return the paths in a folder that may have changed."""
        if not exists:
            return list(self._listing(folder))
        self._watch(folder)
        subfolders: list[str] = []
        packed = Scan(self.root, is_filtered=False).pack(folder, subfolders)
        if folder not in self._listings and packed == self._tree.get(folder):
            return [one[:-1] for one in subfolders]
        return [*self._listing(folder), *(folder + name for name in names_in(packed))]


def file_time_ns() -> int:
    """Return the earliest time that a file can get if it is written now."""
    return time.clock_gettime_ns(_COARSE_CLOCK)


def identity(entry: Entry | None) -> tuple[object, ...] | None:
    """Return what stays the same if a file is renamed, and changes if it is written."""
    if entry is None or entry.type != Type.FILE:
        return entry and (entry.type, entry.target)
    return (*entry[:5], entry.inode)


def is_being_written(handle: int) -> bool:
    """Return whether any process has this file open for writing, or has mapped it so.

    Linux gives no lease on such a file. For another user's file, we cannot tell.
    """
    with suppress(OSError):
        # A writer that opens it right now makes the kernel send us a signal. This one is ignored.
        fcntl.fcntl(handle, fcntl.F_SETSIG, signal.SIGURG)
        try:
            fcntl.fcntl(handle, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        except BlockingIOError:
            return not _is_remote(handle)
        fcntl.fcntl(handle, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return False


def _is_remote(handle: int) -> bool:
    """NFS and other network file systems refuse leases, also on files that nobody writes."""
    return _types_of_devices().get(os.fstat(handle).st_dev, "").startswith(("nfs", "cifs", "smb"))


@cache
def _types_of_devices() -> dict[int, str]:
    lines = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    return {
        os.makedev(*map(int, line.split()[2].split(":"))): line.partition(" - ")[2]
        for line in lines
    }
