"""List the files of a folder, without what must not travel."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

OURS = ".arignote"
"""The folder in the working folder for what we keep aside."""
_CACHES = {
    *(OURS, ".git", ".hg", ".svn", ".tox", ".nox", ".pixi", "node_modules", ".cache"),
    *("__pycache__", ".mypy_cache", ".pytest_cache", ".ruff_cache", ".ipynb_checkpoints"),
}
_MARKS_OF_CACHES = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
_SECRET = re.compile(
    r"\.env(\..*|rc)?|.*\.(env|pem|key|p12|pfx|ppk)|id_(rsa|dsa|ecdsa|ed25519).*|kaggle\.json"
    r"|\.(ssh|aws|gnupg|kube|netrc|pypirc|git-credentials)"
)
_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY.{0,200}?[A-Za-z0-9+/]{40}", re.DOTALL)
"""Without the Base64 text, it may be a program that reads keys."""
_DATA = (".jpg", ".jpeg", ".png", ".webp", ".wav", ".flac", ".mp3", ".npy", ".npz", ".pt")
"""A data set has too many such files to read at each start."""
_MOST_KEY_BYTES = 16384


class Type(IntEnum):
    """What a path is. Sockets, pipes and devices are never listed."""

    FILE = 0
    FOLDER = 1
    LINK = 2


class Entry(NamedTuple):
    """What we know of a path without reading it."""

    type: int
    mtime_ns: int
    size: int = 0
    mode: int = 0
    target: str = ""


Listing = dict[str, Entry]
"""The entries by their relative paths."""


def listing_in(message: Mapping[str, Any]) -> Listing:
    """Return the listing that has become this JSON."""
    return {path: Entry(*fields) for path, fields in message.items()}


def is_same(one: Entry | None, other: Entry | None) -> bool:
    """Return whether a path has not changed. Only a file's time counts."""
    if one is None or other is None or one.type == Type.FILE:
        return one == other
    return (one.type, one.target) == (other.type, other.target)


def changed(now: Listing, before: Listing) -> Listing:
    """Return what is new or has changed."""
    return {path: entry for path, entry in now.items() if not is_same(entry, before.get(path))}


def entry_at(root: Path, path: str) -> Entry | None:
    """Return the entry of a path; None if there is nothing that we could copy."""
    whole = f"{root}/{path}"
    with suppress(OSError):
        status = os.lstat(whole)
        if stat.S_ISREG(status.st_mode):
            return Entry(Type.FILE, status.st_mtime_ns, status.st_size, status.st_mode & 0o777)
        if stat.S_ISDIR(status.st_mode):
            return Entry(Type.FOLDER, status.st_mtime_ns)
        if stat.S_ISLNK(status.st_mode):
            return Entry(Type.LINK, status.st_mtime_ns, target=_target(root, Path(whole)))
    return None


def is_gone(path: Path) -> bool:
    """Return whether a path does not exist. That we may not look does not count."""
    try:
        path.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def _target(root: Path, link: Path) -> str:
    """Return a link's target, in a form that holds on other hosts if it lies in the folder."""
    target = str(link.readlink())
    end = Path(os.path.realpath(link))
    depth = len(link.relative_to(root).parts) - 1
    passes_outside = target.startswith("/") or Path(target).parts.count("..") > depth
    if passes_outside and end.is_relative_to(root):
        return os.path.relpath(end, link.parent)
    return target


def is_cache(path: Path) -> bool:
    """Return whether this is the folder of a version control, an environment or a cache."""
    marks = (f"{path}/{mark}" for mark in _MARKS_OF_CACHES)
    return path.name in _CACHES or any(map(os.path.lexists, marks))


def walk(root: Path, left_out: dict[str, str] | None = None) -> Iterator[tuple[str, Entry]]:
    """Yield all entries but caches, each folder before its contents. No link is followed.

    Args:
        root: a path without links.
        left_out: if it is given, it gets the paths that must not travel, each with the reason.
    """
    folders = [""]
    while folders:
        folder = folders.pop()
        try:
            names = sorted(os.listdir(root / folder))  # noqa: PTH208
        except (FileNotFoundError, NotADirectoryError, PermissionError):
            continue
        for name in names:
            path = folder + name
            entry = entry_at(root, path)
            if entry is None or name in _CACHES:
                continue
            if entry.type != Type.FILE and is_cache(root / path):
                continue
            if left_out is not None and (why := _why_it_stays(root, path, entry)):
                left_out[path] = why
                continue
            yield path, entry
            if entry.type == Type.FOLDER:
                folders.append(f"{path}/")


def _why_it_stays(root: Path, path: str, entry: Entry) -> str:
    whole, name = f"{root}/{path}", path.rpartition("/")[2]
    if _SECRET.fullmatch(name):
        return "looks secret"
    if entry.type == Type.LINK:
        return "" if Path(os.path.realpath(whole)).is_relative_to(root) else "leads outside"
    if not os.access(whole, os.R_OK):
        return "cannot be read"
    if 0 < entry.size <= _MOST_KEY_BYTES and not name.lower().endswith(_DATA):
        with suppress(OSError):
            return "has a private key" if _KEY.search(Path(whole).read_bytes()) else ""
    return ""
