"""A placeholder is a link in a mirror that stands for a checkpoint which was not fetched.

It leads to a missing file in a folder of ours. So it can be listed, renamed and removed like the
file, and no program can read an old version through it. Its target says what `stat` should show.
"""

from __future__ import annotations

import os

_PREFIX = "arignote-awaited_"


def name_for(size: int, mtime_ns: int, mode: int) -> str:
    """Return the last part of the target for a file with these properties."""
    return f"{_PREFIX}{os.urandom(6).hex()}_{size}_{mtime_ns}_{mode}"


def is_placeholder(target: str) -> bool:
    """Return whether a link with this target is a placeholder."""
    return target.rpartition("/")[2].startswith(_PREFIX)


def has_placeholders(packed: bytes) -> bool:
    """Return whether a packed folder may have a placeholder."""
    return _PREFIX.encode() in packed


def properties_in(target: str) -> tuple[int, int, int]:
    """Return the size, the time in nanoseconds and the mode of the file that is awaited."""
    size, mtime_ns, mode = map(int, target.split("_")[-3:])
    return size, mtime_ns, mode
