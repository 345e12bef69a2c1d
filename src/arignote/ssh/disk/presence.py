"""Inspect a path outside the working directory, so that it can be compared across hosts."""

from __future__ import annotations

import os
import stat
import zlib
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.disk.listing import CACHES, is_log
from arignote.ssh.worker import secret_names
from arignote.ssh.worker.placeholders import is_placeholder

_MOST_NAMES = 20_000
_PART_BYTES = 16_384
_TEMPORARY = (".tmp", ".part", ".partial", ".incomplete", ".lock")


class Presence(NamedTuple):
    """The state of a path on one host. `is_new` means that it changed after the workers started."""

    is_folder: bool
    is_new: bool
    version: str
    """A file's size and a checksum of sampled contents, which match for identical files."""
    names: dict[str, bool] | None
    """Whether each name in the directory is new, or None if it was not listed completely."""


def examine(locations: list[str], since_ns: int, *, lists: bool) -> Presence | None:
    """Return the state of the first existing path in `locations`, or None if there is none.

    A path that has changed since `since_ns` takes precedence.
    """
    found = []
    for path in map(Path, locations):
        with suppress(OSError, ValueError):
            status = path.stat()
            is_folder = stat.S_ISDIR(status.st_mode)
            names = _names_in(path, since_ns) if lists and is_folder else None
            version = _sample(path, status.st_size) if stat.S_ISREG(status.st_mode) else ""
            found.append(Presence(is_folder, status.st_ctime_ns >= since_ns, version, names))
    return max(found, key=lambda presence: presence.is_new, default=None)


def is_significant_name(name: str) -> bool:
    """Return False for hidden, temporary, cache, log and secret file names, and True otherwise."""
    is_passing = name.startswith((".", "tmp")) or name.endswith(_TEMPORARY)
    return not (is_passing or name in CACHES or is_log(name) or secret_names.is_likely(name))


def _sample(path: Path, size: int) -> str:
    starts = {max(0, size - _PART_BYTES) * part // 15 for part in range(16)}
    with path.open("rb", 0) as file:
        parts = [os.pread(file.fileno(), _PART_BYTES, start) for start in sorted(starts)]
    return f"{size} {zlib.crc32(b''.join(parts))}"


def _names_in(folder: Path, since_ns: int) -> dict[str, bool] | None:
    with os.scandir(folder) as listed:
        entries = list(islice(listed, _MOST_NAMES + 1))
    if len(entries) > _MOST_NAMES:
        return None
    names = {}
    for entry in entries:
        name = entry.name
        if is_significant_name(name):
            with suppress(OSError):
                # A placeholder is a dangling symlink, but its file is downloaded on demand.
                is_lazy = entry.is_symlink() and is_placeholder(str(Path(entry).readlink()))
                names[name] = not is_lazy and entry.stat().st_ctime_ns >= since_ns
    return names
