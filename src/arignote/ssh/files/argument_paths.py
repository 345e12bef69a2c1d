"""Find the paths in a script's arguments: alone, after `key=`, in lists, and in JSON."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

_END = r"[,:;\"'\])}]|\s+(?=[-/~.])|$"
"""A space only ends a path if another path or an option follows."""
_START = re.compile(
    rf"(?:^|(?<=[=,:;\s\"'\[({{@])|(?<=file://))(?=/(?!/)|~/|(?:\./)?\.\.(?:/|{_END}))"
)
_ENDS, _CUTS = re.compile(_END), re.compile(f"/|{_END}")
_PATTERN = re.compile(r"(.*?)/([^/]*[*?{\[][^/]*)")
_REMOTE = re.compile(r"(.*=)?(?!file:)[\w.@-]+:")
_OF_OUTPUT = re.compile(r"^-o$|(?<![a-z])(out|sav|ckpt|checkpoint|result)", re.IGNORECASE)
_MOST_CHARACTERS = 4096


class Named(NamedTuple):
    """The characters from `start` to `end` of an argument name `path`, which may not exist.

    Attributes:
        matches: if a pattern such as `/*.tar` follows, the paths that it matches.
    """

    start: int
    end: int
    path: Path
    matches: tuple[Path, ...] = ()


def paths_in(word: str, root: Path) -> Iterator[Named]:
    """Yield the paths that would mean something else in a copy of the working folder `root`.

    Of a path that leads into that folder, only the part up to there is yielded. So we follow no
    link in it, which another host may have made.
    """
    done = 0
    for start in (found.start() for found in _START.finditer(word)):
        if start >= done and not _is_no_path(word, start):
            named = _path_at(word[start : start + _MOST_CHARACTERS], root)
            done = start + named.end
            yield named._replace(start=start, end=done)


def speaks_of_output(before: str) -> bool:
    """Return whether the option that this text ends with names an output or a save.

    >>> list(map(speaks_of_output, ["--output_dir ", "a saveTo=", "-o ", "--timeout ", "--out a "]))
    [True, True, True, False, False]
    """
    return _OF_OUTPUT.search(re.split(r"[\s,{]", before.rstrip(" =:\"'["))[-1]) is not None


def rewritten(word: str, named: list[Named], location: Callable[[Named], str | None]) -> str:
    """Return an argument in which each path is replaced by its `location`, if it has one."""
    for argument in reversed(named):
        if new := location(argument):
            word = word[: argument.start] + new + word[argument.end :]
    return word


def real_path(text: str | Path, root: Path) -> Path:
    """Return a path without links. A file keeps its name, by which scripts know its format."""
    path = root / os.path.expanduser(text)  # noqa: PTH111
    if os.path.isfile(path):  # noqa: PTH113
        return Path(os.path.realpath(path.parent), path.name)
    return Path(os.path.realpath(path))


def is_folder(path: Path) -> bool:
    """Like `Path.is_dir`, but without an error for a path that only another host may read."""
    return os.path.isdir(path)  # noqa: PTH112


def _is_no_path(word: str, start: int) -> bool:
    """Two dots within a text mean no folder, and `host:/data` lies on another machine."""
    if word[start:].startswith("..") and not word[start:].startswith("../"):
        return not (word[:start][-1:] in "=" and word[start:] == "..")
    return _REMOTE.fullmatch(word, 0, start) is not None


def _path_at(text: str, root: Path) -> Named:
    """Return the longest path that exists at the beginning of `text`, or else the shortest."""
    ends = [found.start() for found in _ENDS.finditer(text, 1)]
    existing = [end for end in ends if os.path.lexists(root / os.path.expanduser(text[:end]))]  # noqa: PTH111
    end = len(text[: existing[-1] if existing else ends[0]].rstrip("/")) or 1
    for cut in (found.start() for found in _CUTS.finditer(text, 1, end)):
        is_whole = (cut == end or text[cut] == "/") and ".." not in text[cut:end].split("/")
        if is_whole and (path := real_path(text[:cut], root)).is_relative_to(root):
            return Named(0, cut, path)
    pattern_end = end + 1 if text.startswith(("]", "}"), end) else end
    if not existing and (found := _PATTERN.match(text[:pattern_end])):
        folder, pattern = real_path(found[1] or "/", root), re.sub(r"\{.*\}", "*", found[2])
        names = glob.glob(pattern, root_dir=folder)  # noqa: PTH207
        return Named(
            0, len(found[1]), folder, tuple(folder / name for name in names) or (folder / pattern,)
        )
    return Named(0, end, real_path(text[:end], root))
