"""Give other hosts the contents of this host's files, but none that is being written."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import xxhash

from arignote.ssh.disk.listing import entry_of, has_only_folders_above, is_plain, why_it_stays
from arignote.ssh.rpc import Answer
from arignote.ssh.sync.disk import is_being_written
from arignote.ssh.sync.endpoint import Folder

GONE, BUSY = "gone", "busy"
"""The answers for a file that this host does not have, and for one that is being written."""
_CHUNK_BYTES = 1 << 20


def read(folder: Folder, pieces: Sequence[Sequence[Any]], *, is_for_user: bool) -> Answer:
    """Return the bytes of some pieces of files, and for each piece a state.

    That is `GONE`, `BUSY`, or the file's present size, time and mode with the number of bytes.

    Args:
        pieces: each has a token, an offset, a size, and whether the file may still be open.
        is_for_user: whether they go to the user's folder, which also gets what looks secret.
    """
    with folder.lock:
        folder.refresh()
    states: list[Any] = []
    parts = []
    for token, offset, size, may_be_open in pieces:
        state: Any = GONE
        with suppress(OSError), _opened(folder, token, is_for_user=is_for_user) as handle:
            state = BUSY
            if may_be_open or not is_being_written(handle):
                data = os.pread(handle, size, offset)
                # A write during our read has changed these numbers, which the receiver compares.
                status = os.fstat(handle)
                state = [status.st_size, status.st_mtime_ns, status.st_mode & 0o777, len(data)]
                parts.append(data)
        states.append(state)
    return Answer(states, b"".join(parts))


def digests(folder: Folder, tokens: Sequence[str], *, is_for_user: bool) -> dict[str, str]:
    """Return a hash of the contents with each of these tokens, if this host has them."""
    found = {}
    for token in tokens:
        with suppress(OSError), _opened(folder, token, is_for_user=is_for_user) as handle:
            hashed = xxhash.xxh3_128()
            while data := os.read(handle, _CHUNK_BYTES):
                hashed.update(data)
            found[token] = hashed.hexdigest()
    return found


@contextmanager
def _opened(folder: Folder, token: str, *, is_for_user: bool) -> Iterator[int]:
    """Yield a descriptor of these contents, or of what this host has written over them."""
    with folder.lock:
        path = folder.path_of(token)
        version = folder.shown(path) if is_plain(path) else None
        is_here = version is not None and version.is_file and path not in folder.awaited
        if not (version and is_here and (version.token == token or version.host == folder.host)):
            raise FileNotFoundError
        if not has_only_folders_above(folder.root, path):
            raise FileNotFoundError
        handle = os.open(folder.root / path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    with folder.disk.reads.ignoring(path):
        try:
            status = os.fstat(handle)
            entry = entry_of(status.st_mode, status.st_size, 0, 0, 0)
            if entry is None or (not is_for_user and why_it_stays(folder.root, path, entry)):
                raise PermissionError
            yield handle
        finally:
            os.close(handle)
