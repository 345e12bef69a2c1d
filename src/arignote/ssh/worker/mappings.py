"""Find the files that this process has mapped for writing, since inotify misses such writes."""

from __future__ import annotations

import os
import posix
import re


class Mappings:
    """The mappings of files below these `folders`, which end with a slash."""

    def __init__(self, folders: list[str]) -> None:
        starts = b"|".join(re.escape(os.fsencode(folder)) for folder in folders)
        self._line = re.compile(rb" rw.s [^/\n]*((?:" + starts + rb").*)")
        self._pages = self._pid = self._handle = 0
        self._paths: list[str] = []

    def forget(self) -> None:
        """A file has been opened that may take the place of a mapping with the same size."""
        self._pages = 0

    def paths(self) -> list[str]:
        """Return their absolute paths."""
        # Reading all mappings takes longer than a barrier. The pages that are no private data are
        # quick to count, and their number changes with each shared mapping.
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
