"""What workers write on this host under the first host's path of the working folder.

Scripts broadcast absolute paths, and we redirect no write. So we copy such files into the mirror,
from where they travel like any other. This host may also have an unrelated folder at that path, so
we only take the files and folders that a worker has opened or created.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk import tree
from arignote.ssh.disk.listing import (
    Entry,
    Listing,
    Type,
    entry_at,
    has_only_folders_above,
    is_plain,
    is_same,
)
from arignote.ssh.sync.placeholders import Placeholders, move


class FirstPath:
    """The folder `first` on this host, whose mirror is `root`."""

    def __init__(self, first: Path, root: Path, begun_ns: int, placeholders: Placeholders) -> None:
        self._first, self._root, self._begun_ns = first, root, begun_ns
        self._placeholders = placeholders
        self._was_there = os.path.lexists(first)
        self._noted: set[str] = set()
        self._unrelated: set[str] = set()
        self._made: set[str] = set()
        """The absolute paths that were missing before a worker wrote them."""
        self._copied: Listing = {}
        self._lock = threading.Lock()

    def note(self, path: str, is_unrelated: bool) -> None:
        """A worker is about to write this path.

        Args:
            is_unrelated: whether it adds to an old file of this host, and not to the mirror's.
        """
        with self._lock:
            self._made.update([] if os.path.lexists(path) else [os.path.normpath(path)])
            within = os.path.relpath(path, self._first)
            if is_unrelated:
                self._unrelated.add(within)
            elif is_plain(within) or (within == "." and not self._was_there):
                self._noted.add(within)

    def copy(self) -> None:
        """Make the mirror follow what has happened at the noted paths."""
        with self._lock:
            now, taken = dict(self._written()), {}
            for path, entry in self._copied.items():
                if path not in now and is_same(entry_at(self._root, path), entry):
                    (self._root / path).unlink()
            for path, entry in now.items():
                is_new = not is_same(entry, self._copied.get(path))
                if is_new and has_only_folders_above(self._root, path):
                    with suppress(FileNotFoundError, IsADirectoryError):
                        self._copy(path)
                        taken[path] = entry
                elif not is_new:
                    taken[path] = entry
            self._copied = taken

    def others(self) -> Listing:
        """Return the files under that path that have changed during the run, and were not taken."""
        found: Listing = {}
        for folder, packed in tree.Scan(self._first, is_filtered=False).folders():
            if tree.totals(packed)[2] >= self._begun_ns:
                found |= tree.unpacked({folder: packed}, [folder])
        return {p: one for p, one in found.items() if self._is_new(one) and p not in self._copied}

    def close(self) -> None:
        """Remove what the run has created here and the mirror has, so no later run reads it."""
        with suppress(OSError):
            self.copy()
            for file in (self._first / path for path in self._copied):
                if not self._made.isdisjoint(map(str, (file, *file.parents))):
                    file.unlink()
        for path in sorted(self._made, reverse=True):
            with suppress(OSError):
                Path(path).rmdir()

    def _written(self) -> Iterator[tuple[str, Entry]]:
        for noted in self._noted:
            paths = [noted]
            with suppress(OSError):
                names = os.listdir(self._first / noted)  # noqa: PTH208
                paths = [os.path.normpath(f"{noted}/{name}") for name in names]
            for path in filter(is_plain, paths):
                entry = None if path in self._unrelated else entry_at(self._first, path)
                if entry and self._is_new(entry):
                    yield path, entry

    def _is_new(self, entry: Entry) -> bool:
        return entry.type == Type.FILE and entry.ctime_ns >= self._begun_ns

    def _copy(self, path: str) -> None:
        copy = self._placeholders.new_file()
        try:
            # A second name takes no time, and shows whether the file is still being written.
            os.link(self._first / path, copy)
        except OSError:
            shutil.copy2(self._first / path, copy)
        (self._root / path).parent.mkdir(parents=True, exist_ok=True)
        move(copy, self._root / path)
        if copy.exists():
            # Both names were those of one file, which has changed in place.
            copy.unlink()
            status = (self._root / path).stat()
            os.utime(self._root / path, ns=(status.st_atime_ns, status.st_mtime_ns))
