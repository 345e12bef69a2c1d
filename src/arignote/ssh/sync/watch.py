"""Linux's inotify tells us which paths are written and read, whatever the size of the folder."""

from __future__ import annotations

import ctypes
import errno
import os
import select
import struct
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_MODIFY, _ATTRIB, _CLOSE_WRITE, _CLOSE_READ = 0x2, 0x4, 0x8, 0x10
_MOVED, _CREATE, _DELETE = 0xC0, 0x100, 0x200
_OVERFLOW, _IGNORED, _IS_FOLDER = 0x4000, 0x8000, 0x40000000
_OPTIONS = 0x1000000 | 0x2000000 | 0x4000000
"""Watch only folders, follow no link, and ignore files that have been removed."""
_EVENT = struct.Struct("iIII")
_BUFFER_BYTES = 1 << 18
_MOST_READS = 1000
"""A folder in which more files are read is a data set. We stop watching, to spare the loaders."""


class _Inotify:
    """A queue of events, which a thread empties so that it does not overflow."""

    _MASK = 0
    _PAUSE_SECONDS = 0.0

    def __init__(self, root: Path) -> None:
        self._root, self._library = root, ctypes.CDLL(None, use_errno=True)
        self._handle = self._library.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
        self._folders: dict[int, str] = {}
        self._lock = threading.Lock()
        self._is_closed = self._handle < 0
        if not self._is_closed:
            threading.Thread(target=self._follow, daemon=True).start()

    def add(self, folder: str) -> bool:
        """Watch a folder; return False if the system allows no more watches."""
        with self._lock:
            if self._is_closed:
                return False
            path = os.fsencode(f"{self._root}/{folder}".rstrip("/"))
            watch = self._library.inotify_add_watch(self._handle, path, self._MASK | _OPTIONS)
            self._folders[watch] = folder
            return watch >= 0 or ctypes.get_errno() not in (errno.ENOSPC, errno.ENOMEM)

    def close(self) -> None:
        """Stop watching."""
        with self._lock:
            self._is_closed = True

    def _follow(self) -> None:
        waiting = select.poll()
        waiting.register(self._handle, select.POLLIN)
        while not self._is_closed:
            waiting.poll(500)
            with self._lock:
                self._drain()
            time.sleep(self._PAUSE_SECONDS)
        os.close(self._handle)

    def _drain(self) -> None:
        with suppress(BlockingIOError):
            while not self._is_closed:
                for watch, mask, name in _parse(os.read(self._handle, _BUFFER_BYTES)):
                    if mask & _IGNORED:
                        self._folders.pop(watch, None)
                    else:
                        self._note(watch, mask, self._folders.get(watch, "") + name if name else "")

    def _note(self, watch: int, mask: int, path: str) -> None:
        raise NotImplementedError


class Writes(_Inotify):
    """The paths that may have changed."""

    _MASK = _MODIFY | _ATTRIB | _CLOSE_WRITE | _MOVED | _CREATE | _DELETE
    _PAUSE_SECONDS = 0.02
    """Meanwhile, the kernel merges the events of a large file that is being written."""

    def __init__(self, root: Path) -> None:
        self._paths: dict[str, bool] = {}
        super().__init__(root)

    def take(self) -> dict[str, bool]:
        """Return the paths since the last call, each with whether its bytes were written.

        An empty path means that events were lost.
        """
        with self._lock:
            self._drain()
            paths, self._paths = self._paths, {}
        return paths

    def _note(self, watch: int, mask: int, path: str) -> None:
        if mask & _OVERFLOW or (path and not (mask & _IS_FOLDER and mask & (_ATTRIB | _MODIFY))):
            self._paths[path] = self._paths.get(path, False) or bool(mask & _MODIFY)


class Reads(_Inotify):
    """When the files were last read."""

    _MASK = _CLOSE_READ

    def __init__(self, root: Path) -> None:
        self._times: dict[str, float] = {}
        self._counts: Counter[int] = Counter()
        self._ignored: list[str] = []
        super().__init__(root)

    def take(self) -> dict[str, float]:
        """Return the reads since the last call, with this host's times."""
        with self._lock:
            self._drain()
            times, self._times = self._times, {}
            self._counts.clear()
        return times

    @contextmanager
    def ignoring(self, path: str) -> Iterator[None]:
        """In this block the agent reads a file, which must not count as a worker's read."""
        with self._lock:
            self._drain()
            self._ignored.append(path)
        try:
            yield
        finally:
            with self._lock:
                self._drain()
                self._ignored.remove(path)

    def _note(self, watch: int, mask: int, path: str) -> None:
        if path and not mask & _IS_FOLDER and path not in self._ignored:
            self._times[path] = time.time()
            self._counts[watch] += 1
            if self._counts[watch] == _MOST_READS:
                self._library.inotify_rm_watch(self._handle, watch)


def _parse(data: bytes) -> Iterator[tuple[int, int, str]]:
    start = 0
    while start < len(data):
        watch, mask, _, size = _EVENT.unpack_from(data, start)
        start += _EVENT.size + size
        yield watch, mask, os.fsdecode(data[start - size : start].rstrip(b"\0"))
