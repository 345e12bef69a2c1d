"""Inspect a path outside the working directory, so that it can be compared across hosts."""

from __future__ import annotations

import os
import stat
import zlib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.disk.listing import CACHES, is_log
from arignote.ssh.worker import secret_names

NEW = -1
"""Takes the place of a size if the entry has changed since the workers started."""
_MOST_NAMES = 20_000
_PART_BYTES = 16_384
_TEMPORARY = (".tmp", ".part", ".partial", ".incomplete", ".lock")


class Presence(NamedTuple):
    """The state of a path on one host. `is_new` means that it changed after the workers started."""

    is_folder: bool
    is_new: bool
    version: str
    """A file's size and a checksum of sampled contents, which match for identical files. For a
    directory with too many entries for `names`, a checksum of their names."""
    names: dict[str, int] | None
    """The size of each entry in a listed directory, which is 0 for a subdirectory, or `NEW`."""


def examine(locations: list[str], since_ns: int, *, lists: bool) -> Presence | None:
    """Return the state of the first existing path in `locations`, or None if there is none.

    A path that has changed since `since_ns` takes precedence.
    """
    found = []
    for path in map(Path, locations):
        with suppress(OSError, ValueError):
            status = path.stat()
            is_folder = stat.S_ISDIR(status.st_mode)
            version, names = _listing(path, since_ns) if lists and is_folder else ("", None)
            version = _sample(path, status.st_size) if stat.S_ISREG(status.st_mode) else version
            found.append(Presence(is_folder, status.st_ctime_ns >= since_ns, version, names))
    return max(found, key=lambda presence: presence.is_new, default=None)


def is_significant_name(name: str) -> bool:
    """Return False for hidden, temporary, cache, log and secret file names, and True otherwise."""
    is_passing = name.startswith(".") or name.endswith(".cache") or is_temporary(name)
    return not (is_passing or name in CACHES or is_log(name) or secret_names.is_likely(name))


def is_temporary(name: str) -> bool:
    """Return whether a file is named like a lock, or like a file that is still being written."""
    return name.startswith("tmp") or name.endswith(_TEMPORARY)


def _sample(path: Path, size: int) -> str:
    starts = {max(0, size - _PART_BYTES) * part // 15 for part in range(16)}
    with path.open("rb", 0) as file:
        parts = [os.pread(file.fileno(), _PART_BYTES, start) for start in sorted(starts)]
    return f"{size} {zlib.crc32(b''.join(parts))}"


def _listing(folder: Path, since_ns: int) -> tuple[str, dict[str, int] | None]:
    names = os.listdir(folder)  # noqa: PTH208
    if len(names) > _MOST_NAMES:
        significant = "/".join(sorted(filter(is_significant_name, names)))
        return str(zlib.crc32(os.fsencode(significant))), None
    # An entry that cannot be examined is being replaced, or is a placeholder for a new file.
    sizes = dict.fromkeys(names, NEW)
    for name in names:
        with suppress(OSError):
            status = (folder / name).stat()
            if status.st_ctime_ns < since_ns:
                sizes[name] = status.st_size if stat.S_ISREG(status.st_mode) else 0
    return "", sizes
