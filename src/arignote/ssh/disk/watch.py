"""Detect file changes with Linux's inotify, which avoids rescanning large directories."""

from __future__ import annotations

import ctypes
import errno
import os
import select
import struct
import tempfile
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk.changes import Move
from arignote.ssh.disk.listing import OURS, ancestors
from arignote.ssh.disk.writers import type_of_device
from arignote.ssh.worker.placeholders import is_placeholder

_MODIFY, _ATTRIB, _CLOSE_WRITE = 0x2, 0x4, 0x8
_MOVED_FROM, _MOVED_TO, _CREATE, _DELETE = 0x40, 0x80, 0x100, 0x200
_MASK = _MODIFY | _ATTRIB | _CLOSE_WRITE | _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE
_OVERFLOW, _IGNORED, _IS_FOLDER = 0x4000, 0x8000, 0x40000000
_OPTIONS = 0x1000000 | 0x2000000 | 0x4000000
"""Watch only directories, do not follow symlinks, and ignore files that were unlinked."""
_EVENT = struct.Struct("iIII")
_BUFFER_BYTES = 1 << 18
_PAUSE_SECONDS = 0.02
"""During this pause, the kernel coalesces the events of a large file that is being written."""
_DYING_SECONDS = 2.0
_FULL_BLOCKS = 16
_OF_WINDOWS = ("9p", "drvfs")
_NOT_OF_LINUX = "Use a directory on a native Linux file system instead of a Windows drive."
MOUNTED = "other hosts mount it"
"""A reason why inotify misses changes. The user cannot fix it, so no warning is printed."""


class _Inotify:
    """An inotify instance whose event queue is drained by a background thread to avoid overflow."""

    def __init__(self, root: Path) -> None:
        self.root, self._library = root, ctypes.CDLL(None, use_errno=True)
        self._handle = self._library.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
        self._folders: dict[int, str] = {}
        self._lock = threading.Lock()
        self._is_closed = self._handle < 0
        self._ready = select.poll()
        if not self._is_closed:
            self._ready.register(self._handle, select.POLLIN)
            threading.Thread(target=self._follow, daemon=True).start()

    def add(self, folder: str) -> bool:
        """Watch a directory, and return False if the system's inotify limits have been reached."""
        with self._lock:
            if self._is_closed:
                return False
            path = os.fsencode(self.root / folder)
            watch = self._library.inotify_add_watch(self._handle, path, _MASK | _OPTIONS)
            self._folders[watch] = folder
            return watch >= 0 or ctypes.get_errno() not in (errno.ENOSPC, errno.ENOMEM)

    def close(self) -> None:
        """Stop watching for file changes."""
        with self._lock:
            self._is_closed = True

    def _follow(self) -> None:
        waiting = select.poll()
        waiting.register(self._handle, select.POLLIN)
        while not self._is_closed:
            waiting.poll(500)
            with self._lock:
                self._drain()
            time.sleep(_PAUSE_SECONDS)
        os.close(self._handle)

    def _drain(self) -> None:
        with suppress(BlockingIOError):
            # Poll first, because a failing read would allocate its buffer and raise an exception.
            while not self._is_closed and self._ready.poll(0):
                for watch, mask, cookie, name in _parse(os.read(self._handle, _BUFFER_BYTES)):
                    if mask & _IGNORED:
                        self._folders.pop(watch, None)
                    elif mask & _OVERFLOW or watch in self._folders:
                        path = self._folders[watch] + name if name else ""
                        if mask & _MOVED_FROM and mask & _IS_FOLDER:
                            self._forget(f"{path}/")
                        self._note(mask, cookie, path)

    def _forget(self, folder: str) -> None:
        """Drop the watches under a renamed directory, so that events do not use its old path."""
        self._folders = {w: f for w, f in self._folders.items() if not f.startswith(folder)}

    def _note(self, mask: int, cookie: int, path: str) -> None:
        raise NotImplementedError


class Writes(_Inotify):
    """Tracks which paths under `root` may have changed, based on inotify events.

    Args:
        may_probe: whether we may create a temporary directory in `root` to test inotify.

    Attributes:
        why_unwatched: why inotify misses changes, so that we must scan instead; otherwise empty.
        has_events: a `threading.Event` that is set when something changes.
        unclosed: the files that were written and have not been closed yet.
        incomplete: the files that a process had open when it was killed (`worker/sentinels.py`), or
            closed while the disk was full. Only tracked if `finds_incomplete` is set.
    """

    def __init__(self, root: Path, why_unwatched: str = "", *, may_probe: bool = True) -> None:
        self._paths: dict[str, bool] = {}
        self._moves: dict[object, Move] = {}
        self._dying: dict[str, float] = {}
        self.has_events = threading.Event()
        self.unclosed: set[str] = set()
        self.incomplete: set[str] = set()
        self.finds_incomplete = False
        super().__init__(root)
        self.why_unwatched = why_unwatched
        if may_probe and not why_unwatched:
            self._probe()
        elif not why_unwatched and type_of_device(root.stat().st_dev).startswith(_OF_WINDOWS):
            self.why_unwatched = _NOT_OF_LINUX

    def follow(self, folder: str) -> None:
        """Start watching a directory, and set `why_unwatched` if an inotify limit is reached.

        An absolute path is for a directory of worker sentinels or placeholder targets.
        """
        if not (self.why_unwatched or self.add(folder)):
            self.why_unwatched = (
                "Use sysctl to raise the limits fs.inotify.max_user_watches and "
                "fs.inotify.max_user_instances on that host."
            )

    def take(self) -> dict[str, bool]:
        """Return the paths that have changed since the last call.

        Each path maps to whether its contents were modified. An empty path means that events were
        lost.
        """
        with self._lock:
            self._drain()
            paths, self._paths = self._paths, {}
        return paths

    def is_quiet(self) -> bool:
        """Return whether nothing has happened since the last `take` and `take_moves`."""
        with self._lock:
            if self._ready.poll(0):
                self._drain()
            return not (self._paths or self._moves)

    def may_concern(self, path: str) -> bool:
        """Return whether `path` may have changed since the last call to `take`."""
        with self._lock:
            self._drain()
            is_named = any(map(self._paths.__contains__, ("", path, *ancestors(path))))
        return is_named or bool(self.why_unwatched)

    def take_moves(self) -> list[Move]:
        """Return the deletions and renames since the last call, timed by this host's clock."""
        with self._lock:
            moves, self._moves = self._moves, {}
        return list(moves.values())

    def forget_moves(self, sources: Collection[str]) -> None:
        """Discard the pending renames and deletions of paths that Arignote itself just changed."""
        with self._lock:
            self._drain()
            self._moves = {key: m for key, m in self._moves.items() if m.source not in sources}

    def is_incomplete(self, path: str) -> bool:
        """Return whether a file may be truncated, because its writer died or the disk was full."""
        with self._lock:
            self._drain()
        return path in self.incomplete

    def _cuts_files_off(self) -> bool:
        with suppress(OSError):
            disk = os.statvfs(self.root)
            if disk.f_blocks and (disk.f_bavail if os.geteuid() else disk.f_bfree) < _FULL_BLOCKS:
                return True
        return max(self._dying.values(), default=0) > time.monotonic()

    def _probe(self) -> None:
        """Test that inotify works: under /mnt/c, WSL2 accepts watches but never sends events."""
        with suppress(OSError), tempfile.TemporaryDirectory("", f"{OURS}-", self.root) as folder:
            self.follow(f"{Path(folder).name}/")
            Path(folder, "probe").touch()
            if not (self.why_unwatched or self.take()):
                self.why_unwatched = _NOT_OF_LINUX

    def _note(self, mask: int, cookie: int, path: str) -> None:
        if path.startswith("/"):
            process = path.rpartition(".")[0]
            if is_placeholder(path):
                self.has_events.set()
            elif mask & _CLOSE_WRITE and self._dying.pop(process, None) is None:
                self._dying[process] = time.monotonic() + _DYING_SECONDS
            return
        if not mask & _OVERFLOW and (
            not path or (mask & _IS_FOLDER and mask & (_ATTRIB | _MODIFY))
        ):
            return
        self._paths[path] = self._paths.get(path, False) or bool(mask & _MODIFY)
        self.has_events.set()
        if mask & _MODIFY:
            self.unclosed.add(path)
        elif not mask & _ATTRIB:
            self.unclosed.discard(path)
            self.incomplete.discard(path)
        if mask & _CLOSE_WRITE and self.finds_incomplete and self._cuts_files_off():
            self.incomplete.add(path)
        if mask & (_MOVED_FROM | _DELETE) and f"{OURS}-" not in path:
            self._moves[cookie or path] = Move(path, "", time.time(), bool(mask & _IS_FOLDER))
        elif mask & _MOVED_TO and cookie in self._moves:
            self._moves[cookie] = self._moves[cookie]._replace(target=path)


def _parse(data: bytes) -> Iterator[tuple[int, int, int, str]]:
    start = 0
    while start < len(data):
        watch, mask, cookie, size = _EVENT.unpack_from(data, start)
        start += _EVENT.size + size
        yield watch, mask, cookie, os.fsdecode(data[start - size : start].rstrip(b"\0"))
