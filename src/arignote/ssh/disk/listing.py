"""File metadata (`Entry`) and the path helpers that file synchronization is built on."""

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
"""Arignote's own subdirectory of the working directory, which holds backups and run state."""
CACHES = frozenset(
    {OURS, ".git", ".hg", ".svn", ".tox", ".nox", ".pixi", "node_modules", ".cache"}
    | {"__pycache__", ".mypy_cache", ".pytest_cache", ".ruff_cache", ".ipynb_checkpoints"}
)
"""The names of directories that are never copied."""
MARKS_OF_CACHES = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
"""A directory that contains one of these names is never copied either."""
_LOG = re.compile(r".*(\.log(\.\d+)?|/log(\.txt)?|/events\.out\.tfevents[^/]*)")
_REDIRECTED = re.compile(r"(\.(out|err)|[/._-](logs?|std(out|err))(([/._-][^/]*)?\.txt)?)$")
_OF_EACH_HOST = re.compile(
    r"/\.hydra/|/wandb/(latest-run|debug[\w-]*\.log)$|/(fxgraph|aotautograd|precompiled_headers)/"
    r"|/[a-z2-7]{2}/(c[a-z2-7]{51}\.|\.\d+\.\d+\.tmp$)|/[A-Z2-7]{52}/"
)
_COARSE_CLOCK = 5
"""CLOCK_REALTIME_COARSE, the clock that the kernel uses for file timestamps."""


class Type(IntEnum):
    """The type of a file system entry. Sockets, pipes and devices are never listed."""

    FILE = 0
    FOLDER = 1
    SYMLINK = 2


class Entry(NamedTuple):
    """The `lstat` metadata of a path. Copying a file preserves the first five fields."""

    type: Type
    mtime_ns: int
    size: int = 0
    mode: int = 0
    target: str = ""
    ctime_ns: int = 0
    inode: int = 0


Listing = dict[str, Entry]
"""The entries of a directory tree, keyed by relative path."""


def listing_in(message: Mapping[str, Any]) -> Listing:
    """Convert a listing that was loaded from JSON back into `Entry` objects."""
    return {path: Entry(*fields) for path, fields in message.items()}


def is_same(one: Entry | None, other: Entry | None) -> bool:
    """Return whether two entries match, ignoring the timestamps of directories and symlinks."""
    if one is None or other is None:
        return one is other
    if one.type == Type.FILE:
        return one[:5] == other[:5]
    return (one.type, one.target) == (other.type, other.target)


def changed(now: Listing, before: Listing) -> Listing:
    """Return the entries that are new or have changed."""
    return {path: entry for path, entry in now.items() if not is_same(entry, before.get(path))}


def parent_of(path: str) -> str:
    """Return a relative path's parent directory with a trailing slash, or "" at the top level."""
    return path[: path.rfind("/") + 1]


def entry_of(
    mode: int, size: int, mtime_ns: int, ctime_ns: int, inode: int, target: str = ""
) -> Entry | None:
    """Build an `Entry` from `lstat` fields, or return None for a socket, pipe or device."""
    if stat.S_ISREG(mode):
        return Entry(Type.FILE, mtime_ns, size, mode & 0o777, "", ctime_ns, inode)
    if stat.S_ISDIR(mode) or stat.S_ISLNK(mode):
        kind = Type.FOLDER if stat.S_ISDIR(mode) else Type.SYMLINK
        return Entry(kind, mtime_ns, 0, 0, target, ctime_ns, inode)
    return None


def entry_at(root: Path, path: str) -> Entry | None:
    """Return the metadata of `root/path`, or None if it is inaccessible or a special file."""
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
    """Return whether a path definitely does not exist. A permission error returns False."""
    try:
        path.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def target_of(root: Path, path: str) -> str:
    """Return a symlink's target, converted to a relative path if it is inside `root`."""
    symlink = root / path
    target = str(symlink.readlink())
    if is_placeholder(target) or stays_inside(path, target):
        return target
    # The last component may be a placeholder symlink, which we must not follow.
    end = symlink.parent / target
    for resolved in (Path(os.path.realpath(end.parent), end.name), Path(os.path.realpath(end))):
        if resolved.name != ".." and resolved.is_relative_to(root):
            return os.path.relpath(resolved, symlink.parent)
    return target


def stays_inside(path: str, target: str) -> bool:
    """Return whether a symlink's relative `target` is sure to stay inside the directory tree."""
    parts = Path(target).parts
    upward = parts.count("..")
    is_plain = not target.startswith("/") and ".." not in parts[upward:]
    return is_plain and upward <= path.count("/")


def stays_in_scope(path: str, target: str, scope: Scope) -> bool:
    """Return whether a symlink at `path` points inside `scope`, the set of paths being copied."""
    return stays_inside(path, target) and scope.has(os.path.normpath(parent_of(path) + target))


def has_only_folders_above(root: Path, path: str) -> bool:
    """Return whether all existing parents of `path` are real directories, not symlinks or files."""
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
    """Return whether a path from another host is relative, normalized and outside any cache."""
    names = path.split("/")
    return "\0" not in path and CACHES.isdisjoint(names) and {"", ".", ".."}.isdisjoint(names)


def is_cache(path: Path) -> bool:
    """Return whether `path` is a version control directory, a Python environment or a cache."""
    marks = (f"{path}/{mark}" for mark in MARKS_OF_CACHES)
    return path.name in CACHES or any(map(os.path.lexists, marks))


def is_log(path: str) -> bool:
    """Return whether a path is named like a log file, to which several hosts may append."""
    return _LOG.fullmatch(f"/{path}") is not None


def is_console_output(path: str) -> bool:
    """Return whether a path is named like a log or like redirected output, such as `job.out`."""
    return is_log(path) or _REDIRECTED.search(f"/{path}") is not None


def is_of_each_host(path: str) -> bool:
    """Return whether a path is per-host output of Hydra, wandb or a compiler.

    Write conflicts on such paths are harmless.
    """
    return _OF_EACH_HOST.search(f"/{path}") is not None


def identity(entry: Entry | None) -> tuple[object, ...] | None:
    """Return a key for a file that survives a rename but changes when the file is written."""
    if entry is None or entry.type != Type.FILE:
        return entry and (entry.type, entry.target)
    return (*entry[:5], entry.inode)


def file_time_ns() -> int:
    """Return the current time of the coarse clock that the kernel uses for file timestamps."""
    return time.clock_gettime_ns(_COARSE_CLOCK)


def ancestors(path: str) -> Iterator[str]:
    """Yield the parent directories of a relative path, innermost first, excluding the root."""
    while path := path.rpartition("/")[0]:
        yield path
