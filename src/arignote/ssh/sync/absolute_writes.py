"""Let compiled code use the path that the working folder has on another host.

Scripts broadcast absolute paths, and settings name them. The workers' patches lead Python from such
an *alias* to this host's folder, and tell us of the folders that it uses there. Where one is
missing, we link it to ours if this user may. Where it exists, as in an old clone of the project, we
take over the files that the run creates in it.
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
    """The aliases of the folder `root` on this host."""

    def __init__(self, root: Path, staging: Staging) -> None:
        self._root, self._staging, self._begun_ns = root, staging, file_time_ns()
        self._aliases: list[Path] = []
        self._made: list[Path] = []
        self._existing: dict[Path, tuple[str, int]] = {}
        """For each real folder in an alias, its relative path, and its time at our last look."""
        self._old_names: set[Path] = set()
        self._taken: dict[Path, int] = {}
        self._lock = threading.Lock()

    def add(self, aliases: Mapping[str, int]) -> None:
        """Serve these aliases, which are given with the inode that each has on its own host."""
        for alias, inode in aliases.items():
            with suppress(OSError):
                if Path(alias).stat().st_ino == inode:
                    continue  # This host mounts that very folder, which has its own service.
            self._aliases.append(Path(alias))

    def note(self, alias: str, folder: str) -> None:
        """A worker uses this folder within an alias."""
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
            # A link that leads elsewhere may be another run's.
            if there.resolve() == there and there not in self._existing:
                self._old_names.update(there.iterdir())
                self._existing[there] = folder, 0

    def adopt(self) -> None:
        """Give our folder the files that compiled code has created in an alias's real folders."""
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
        """Return the alias and the path of each file there that has changed and was not taken."""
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
        """Remove the links and the folders that we have made."""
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
