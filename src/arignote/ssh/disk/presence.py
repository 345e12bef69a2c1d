"""What one host has at a path outside the working folder."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.disk.listing import CACHES, is_log
from arignote.ssh.disk.privacy import is_secret

_MOST_NAMES = 20_000


class Presence(NamedTuple):
    """A file or a folder. It is new if it has changed since the workers have started."""

    is_folder: bool
    is_new: bool
    version: str
    names: dict[str, bool] | None
    """Whether each name in it is new; None unless it was listed whole."""


def examine(places: list[str], since_ns: int, *, lists: bool) -> Presence | None:
    """Return what the first of these places has that exists, preferring a new one."""
    found = []
    for path in map(Path, places):
        with suppress(OSError, ValueError):
            status = path.stat()
            is_folder = stat.S_ISDIR(status.st_mode)
            names = _names_in(path, since_ns) if lists and is_folder else None
            version = f"{status.st_size} {status.st_mtime_ns}"
            found.append(Presence(is_folder, status.st_ctime_ns >= since_ns, version, names))
    return max(found, key=lambda presence: presence.is_new, default=None)


def _names_in(folder: Path, since_ns: int) -> dict[str, bool] | None:
    with os.scandir(folder) as listed:
        entries = list(islice(listed, _MOST_NAMES + 1))
    if len(entries) > _MOST_NAMES:
        return None
    names = {}
    for entry in entries:
        name = entry.name
        if not (name.startswith(".") or name in CACHES or is_log(name) or is_secret(name)):
            with suppress(OSError):
                names[name] = entry.stat().st_ctime_ns >= since_ns
    return names
