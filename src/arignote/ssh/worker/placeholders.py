"""Placeholders: dangling symlinks that stand in for checkpoints that are not downloaded yet.

A placeholder can be listed, renamed and removed like the real file, but no program can read an old
version through it. The name of its target encodes the metadata that `stat` should return.
"""

from __future__ import annotations

import os

_PREFIX = "arignote-awaited_"


def name_for(size: int, mtime_ns: int, mode: int) -> str:
    """Return a unique placeholder target name that encodes a file's size, mtime and mode."""
    return f"{_PREFIX}{os.urandom(6).hex()}_{size}_{mtime_ns}_{mode}"


def is_placeholder(target: str) -> bool:
    """Return whether a symlink with this target stands in for a file that is not downloaded yet."""
    return target.rpartition("/")[2].startswith(_PREFIX)


def has_placeholders(packed: bytes) -> bool:
    """Return whether a serialized directory listing may contain a placeholder symlink."""
    return _PREFIX.encode() in packed


def properties_in(target: str) -> tuple[int, int, int]:
    """Parse the size, mtime in nanoseconds and mode from a placeholder symlink's target."""
    size, mtime_ns, mode = map(int, target.split("_")[-3:])
    return size, mtime_ns, mode
