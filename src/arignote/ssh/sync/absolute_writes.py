"""Support native code that uses another host's absolute path to the working directory.

Scripts broadcast absolute paths and store them in settings. The workers' patches redirect Python
from such an *alias* to this host's directory, and report the subdirectories that it uses. If one is
missing, we create a symlink to ours if permitted. If it exists, as in an old clone of the project,
we copy the files that the run creates there into the working directory.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk import tree
from arignote.ssh.disk.listing import (
    Entry,
    Type,
    entry_at,
    file_time_ns,
    has_only_folders_above,
    is_plain,
)
from arignote.ssh.disk.staging import Staging, move
from arignote.ssh.disk.writers import is_being_written


class AbsoluteWrites:
    """Handles native code that writes to the working directory via another host's path for it."""

    def __init__(self, root: Path, staging: Staging) -> None:
        self._root, self._staging, self._begun_ns = root, staging, file_time_ns()
        self._aliases: list[Path] = []
        self._made: list[Path] = []
        self._existing: dict[Path, tuple[str, int]] = {}
        """For each real directory under an alias, its relative path and time of last check."""
        self._old_names: set[Path] = set()
        self._taken: dict[Path, int] = {}
        self._lock = threading.Lock()

    def add(self, aliases: Mapping[str, int]) -> None:
        """Register the working directory's paths on the other hosts, given as {path: inode}."""
        for alias, inode in aliases.items():
            with suppress(OSError):
                if Path(alias).stat().st_ino == inode:
                    continue  # This host mounts that directory, which is synced separately.
            self._aliases.append(Path(alias))

    def note(self, alias: str, folder: str) -> None:
        """Symlink or monitor a directory that a worker accesses via another host's path."""
        if Path(alias) not in self._aliases or (folder and not is_plain(folder)):
            return
        with self._lock, suppress(OSError):
            for above in reversed(Path(alias).parents):
                if not above.exists():
                    above.mkdir()
                    self._made.append(above)
            for part in (*reversed(Path(folder).parents), Path(folder)):
                there, ours = alias / part, self._root / part
                if not os.path.lexists(there):
                    there.symlink_to(ours)
                if there.is_symlink() and there.readlink() == ours:
                    self._made.append(there)
                    return
            # A path that resolves elsewhere may go through another run's symlink, so skip it.
            if there.resolve() == there and there not in self._existing:
                self._old_names.update(there.iterdir())
                self._existing[there] = folder, 0

    def adopt(self) -> None:
        """Copy files that native code wrote under another host's path to the working directory."""
        if not self._existing:
            return
        with self._lock:
            for there, (folder, looked_at) in self._existing.items():
                with suppress(OSError):
                    if there.stat().st_mtime_ns >= looked_at:
                        self._existing[there] = folder, file_time_ns()
                        for file in set(there.iterdir()) - self._old_names:
                            self._taken.setdefault(file, 0)
            for file, time_ns in self._taken.items():
                entry = entry_at(file.parent, file.name)
                if entry and entry.type == Type.FILE and entry.mtime_ns != time_ns:
                    with suppress(OSError):
                        self._take(file, entry)

    def others(self) -> list[tuple[str, str]]:
        """Return (alias, relative path) for each changed file that `adopt` has not copied."""
        found = []
        for alias in self._aliases:
            scan = tree.Scan(alias, is_filtered=False)
            for folder, packed in scan.folders() if not alias.is_symlink() else ():
                if tree.totals(packed)[2] >= self._begun_ns:
                    for path, entry in tree.unpacked({folder: packed}, [folder]).items():
                        is_new = entry.type == Type.FILE and entry.ctime_ns >= self._begun_ns
                        if is_new and not self._taken.get(alias / path):
                            found.append((str(alias), path))
        return found

    def close(self) -> None:
        """Remove the symlinks and directories that this object created."""
        for path in reversed(self._made):
            with suppress(OSError):
                (path.unlink if path.is_symlink() else path.rmdir)()

    def _take(self, file: Path, entry: Entry) -> None:
        path = str(Path(self._existing[file.parent][0], file.name))
        if is_being_written(file) or not has_only_folders_above(self._root, path):
            return
        shutil.copy2(file, copy := self._staging.new_path())
        (self._root / path).parent.mkdir(parents=True, exist_ok=True)
        move(copy, self._root / path)
        self._taken[file] = entry.mtime_ns
