"""Note what is deleted in a folder, with Linux's inotify.

A listing cannot show that a host has created a checkpoint's folder and deleted it again. The other
hosts still have their parts of that checkpoint, which must not come back.
"""

from __future__ import annotations

import ctypes
import os
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from arignote.ssh.files.listing import is_cache

_MOVED_TO, _CREATE, _DELETE = 0x80, 0x100, 0x200
_ONLY_FOLDERS, _NO_LINKS, _IS_FOLDER = 0x1000000, 0x2000000, 0x40000000
_EVENT = struct.Struct("iIII")
_BUFFER_BYTES = 1 << 16


def watch_removals(root: Path, tell: Callable[[dict[str, float]], None]) -> None:
    """From now on, call `tell` in a thread with the deleted paths and this host's time.

    If the system allows no more watches, some deletions go unnoticed, and more files come back.
    """
    library = ctypes.CDLL(None)
    events = library.inotify_init1(os.O_CLOEXEC)
    folders: dict[int, Path] = {}

    def add(top: Path) -> None:
        mask = _MOVED_TO | _CREATE | _DELETE | _ONLY_FOLDERS | _NO_LINKS
        folders[library.inotify_add_watch(events, bytes(root / top), mask)] = top
        for name in next(os.walk(root / top), ("", [], []))[1]:
            if not ((root / top / name).is_symlink() or is_cache(root / top / name)):
                add(top / name)

    def follow() -> None:
        while data := os.read(events, _BUFFER_BYTES):
            now, removed = time.time(), {}
            for watch, mask, name in _parse(data):
                path = folders.get(watch, Path()) / name
                if mask & _DELETE:
                    removed[str(path)] = now
                elif mask & _IS_FOLDER and not is_cache(root / path):
                    add(path)
            if removed:
                tell(removed)

    if events >= 0:
        add(Path())
        threading.Thread(target=follow, daemon=True).start()


def _parse(data: bytes) -> Iterator[tuple[int, int, str]]:
    start = 0
    while start < len(data):
        watch, mask, _, size = _EVENT.unpack_from(data, start)
        start += _EVENT.size + size
        if size:
            yield watch, mask, os.fsdecode(data[start - size : start].rstrip(b"\0"))
