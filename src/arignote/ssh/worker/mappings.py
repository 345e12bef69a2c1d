"""Find this process's writable memory-mapped files, since inotify misses writes to them."""

from __future__ import annotations

import os
import posix
import re


class Mappings:
    """Tracks writable memory maps of files under `folders`, each of which ends with a slash."""

    def __init__(self, folders: list[str]) -> None:
        starts = b"|".join(re.escape(os.fsencode(folder)) for folder in folders)
        self._line = re.compile(rb" rw.s [^/\n]*((?:" + starts + rb").*)")
        self._pages = self._pid = self._handle = 0
        self._paths: list[str] = []

    def forget(self) -> None:
        """Invalidate the cache, since a new memory map may replace an old map of the same size."""
        self._pages = 0

    def paths(self) -> list[str]:
        """Return the absolute paths of the files that are memory-mapped for writing."""
        # Reading /proc/self/maps is slower than a barrier. Reread it only if the number of pages
        # other than private data has changed, which happens with every new shared mapping.
        numbers = self._statm().split()
        if (pages := int(numbers[0]) - int(numbers[5])) != self._pages:
            self._pages = pages
            self._paths = list(map(os.fsdecode, set(self._line.findall(_read("/proc/self/maps")))))
        return self._paths

    def _statm(self) -> bytes:
        if self._pid != os.getpid():
            self._pid, self._handle = os.getpid(), posix.open("/proc/self/statm", os.O_RDONLY)
        return os.pread(self._handle, 256, 0)


def _read(path: str) -> bytes:
    handle = posix.open(path, os.O_RDONLY)
    try:
        return b"".join(iter(lambda: os.read(handle, 1 << 16), b""))
    finally:
        os.close(handle)
