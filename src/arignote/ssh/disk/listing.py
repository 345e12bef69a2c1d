"""What we know of one path without reading its contents."""

from __future__ import annotations

import os
import re
import stat
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

from arignote.ssh.worker.placeholders import is_placeholder
from arignote.ssh.worker.scope import Scope

OURS = ".arignote"
"""The folder in the working folder for what we keep aside."""
CACHES = frozenset(
    {OURS, ".git", ".hg", ".svn", ".tox", ".nox", ".pixi", "node_modules", ".cache"}
    | {"__pycache__", ".mypy_cache", ".pytest_cache", ".ruff_cache", ".ipynb_checkpoints"}
)
"""The names of folders that are never copied."""
MARKS_OF_CACHES = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
"""A folder that has one of these names is never copied either."""
_LOG = re.compile(r".*(\.log(\.\d+)?|/log(\.txt)?|/events\.out\.tfevents[^/]*)")
_REDIRECTED = re.compile(r"(\.(out|err)|[/._-](logs?|std(out|err))(([/._-][^/]*)?\.txt)?)$")
_OF_EACH_HOST = re.compile(
    r"/\.hydra/|/wandb/(latest-run|debug[\w-]*\.log)$|/(fxgraph|aotautograd|precompiled_headers)/"
    r"|/[a-z2-7]{2}/(c[a-z2-7]{51}\.|\.\d+\.\d+\.tmp$)|/[A-Z2-7]{52}/"
)
_COARSE_CLOCK = 5
"""CLOCK_REALTIME_COARSE, from which files get their times."""


class Type(IntEnum):
    """What a path is. Sockets, pipes and devices are never listed."""

    FILE = 0
    FOLDER = 1
    SYMLINK = 2


class Entry(NamedTuple):
    """What we know of a path without reading it. A copy has the same first five fields."""

    type: Type
    mtime_ns: int
    size: int = 0
    mode: int = 0
    target: str = ""
    ctime_ns: int = 0
    inode: int = 0


Listing = dict[str, Entry]
"""The entries of a folder's files, by their relative paths."""


def listing_in(message: Mapping[str, Any]) -> Listing:
    """Return the listing that a record has in JSON."""
    return {path: Entry(*fields) for path, fields in message.items()}


def is_same(one: Entry | None, other: Entry | None) -> bool:
    """Return whether a path has not changed. The time of a folder or a link does not count."""
    if one is None or other is None:
        return one is other
    if one.type == Type.FILE:
        return one[:5] == other[:5]
    return (one.type, one.target) == (other.type, other.target)


def changed(now: Listing, before: Listing) -> Listing:
    """Return the entries that are new or have changed."""
    return {path: entry for path, entry in now.items() if not is_same(entry, before.get(path))}


def parent_of(path: str) -> str:
    """Return the folder that has a relative path. It ends with a slash, or is empty for the top."""
    return path[: path.rfind("/") + 1]


def entry_of(
    mode: int, size: int, mtime_ns: int, ctime_ns: int, inode: int, target: str = ""
) -> Entry | None:
    """Return the entry for these results of `lstat`; None if there is nothing that we can copy."""
    if stat.S_ISREG(mode):
        return Entry(Type.FILE, mtime_ns, size, mode & 0o777, "", ctime_ns, inode)
    if stat.S_ISDIR(mode) or stat.S_ISLNK(mode):
        kind = Type.FOLDER if stat.S_ISDIR(mode) else Type.SYMLINK
        return Entry(kind, mtime_ns, 0, 0, target, ctime_ns, inode)
    return None


def entry_at(root: Path, path: str) -> Entry | None:
    """Return the entry of a path; None if there is nothing that we can copy."""
    with suppress(OSError):
        status = os.lstat(f"{root}/{path}")
        target = target_of(root, path) if stat.S_ISLNK(status.st_mode) else ""
        times = status.st_mtime_ns, status.st_ctime_ns
        return entry_of(status.st_mode, status.st_size, *times, status.st_ino, target)
    return None


def files_at(root: Path, path: str) -> Iterator[str]:
    """Yield all files below a relative path, or the path itself if it is not a directory."""
    if (entry := entry_at(root, path)) and entry.type != Type.FOLDER:
        yield path
        return
    for folder, _, names in os.walk(root / path):
        yield from (os.path.relpath(f"{folder}/{name}", root) for name in names)


def is_gone(path: Path) -> bool:
    """Return whether a path does not exist. That we may not look does not count."""
    try:
        path.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def target_of(root: Path, path: str) -> str:
    """Return a link's target, in a form that holds on other hosts if it lies in the folder."""
    symlink = root / path
    target = str(symlink.readlink())
    if is_placeholder(target) or stays_inside(path, target):
        return target
    # The last name may be that of a placeholder, which we must not follow.
    end = symlink.parent / target
    for resolved in (Path(os.path.realpath(end.parent), end.name), Path(os.path.realpath(end))):
        if resolved.name != ".." and resolved.is_relative_to(root):
            return os.path.relpath(resolved, symlink.parent)
    return target


def stays_inside(path: str, target: str) -> bool:
    """Return whether a link at `path` leads into the folder, whatever other links it passes."""
    parts = Path(target).parts
    upward = parts.count("..")
    is_plain = not target.startswith("/") and ".." not in parts[upward:]
    return is_plain and upward <= path.count("/")


def stays_in_scope(path: str, target: str, scope: Scope) -> bool:
    """Return whether a link at `path` leads to what we copy anyway."""
    return stays_inside(path, target) and scope.has(os.path.normpath(parent_of(path) + target))


def has_only_folders_above(root: Path, path: str) -> bool:
    """Return whether no link or file lies on the way to a path. A link could lead outside."""
    above = str(root)
    for name in path.split("/")[:-1]:
        above = f"{above}/{name}"
        try:
            if not stat.S_ISDIR(os.lstat(above).st_mode):
                return False
        except FileNotFoundError:
            break
        except OSError:
            return False
    return True


def is_plain(path: str) -> bool:
    """Return whether a name from another host is that of a path which we would copy."""
    names = path.split("/")
    return "\0" not in path and CACHES.isdisjoint(names) and {"", ".", ".."}.isdisjoint(names)


def is_cache(path: Path) -> bool:
    """Return whether this is the folder of a version control, an environment or a cache."""
    marks = (f"{path}/{mark}" for mark in MARKS_OF_CACHES)
    return path.name in CACHES or any(map(os.path.lexists, marks))


def is_log(path: str) -> bool:
    """Return whether a path names a log, to which several hosts may add lines."""
    return _LOG.fullmatch(f"/{path}") is not None


def is_console_output(path: str) -> bool:
    """Return whether a path names a log, or a file to which shells often redirect their output."""
    return is_log(path) or _REDIRECTED.search(f"/{path}") is not None


def is_of_each_host(path: str) -> bool:
    """Return whether Hydra, wandb or a compiler writes a path, so that a conflict needs no line."""
    return _OF_EACH_HOST.search(f"/{path}") is not None


def identity(entry: Entry | None) -> tuple[object, ...] | None:
    """Return what stays the same if a file is renamed, and changes if it is written."""
    if entry is None or entry.type != Type.FILE:
        return entry and (entry.type, entry.target)
    return (*entry[:5], entry.inode)


def file_time_ns() -> int:
    """Return the earliest time that a file can get if it is written now."""
    return time.clock_gettime_ns(_COARSE_CLOCK)


def ancestors(path: str) -> Iterator[str]:
    """Yield the folders above a relative path, from the nearest, and without the top."""
    while path := path.rpartition("/")[0]:
        yield path
