"""Find the file that a script means by a path, and fetch it if it has not arrived."""

from __future__ import annotations

import os
import stat
from collections import Counter
from contextlib import suppress
from posix import lstat, mkdir, mknod, readlink, unlink
from posix import stat as real_stat
from typing import Any

from arignote.ssh.worker.agent_client import Agent
from arignote.ssh.worker.external_writes import ExternalWrites
from arignote.ssh.worker.placeholders import is_placeholder, properties_in

_CHUNK_BYTES = 1 << 20
_MOST_LINKS = 40
_MOST_MISSES = 100
"""A loader may try a missing file for each sample. After so many, we stop asking for a folder."""


class Paths:
    """The slow paths of the patches in `file_patches.py`."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self.elsewhere = ExternalWrites(agent)
        self.misses: Counter[str] = Counter()

    def placeholder_at(self, path: Any, dir_fd: int | None = None) -> str:
        """Return the target of the placeholder that `path` is or leads to, or an empty text."""
        with suppress(OSError, TypeError, ValueError):
            path = os.fsdecode(path)
            for _ in range(_MOST_LINKS):
                target = readlink(path, dir_fd=dir_fd)
                if is_placeholder(target):
                    return str(target)
                path = os.path.join(os.path.dirname(path), target)
        return ""

    def fetch(self, path: Any, dir_fd: int | None = None, how: str = "reads") -> bool:
        """Fetch the file at `path` if it is awaited; return whether it was.

        Args:
            how: what the script does with it: "reads", "appends" or "looks".
        """
        if target := self.placeholder_at(path, dir_fd):
            self.agent.ask("fetch", target=target, how=how)
        return bool(target)

    def look_for(self, path: Any, dir_fd: int | None = None) -> bool:
        """Ask the other hosts for a file that is missing here; return whether it has arrived."""
        whole = self.in_folder(self.real(path, dir_fd))
        folder = os.path.dirname(whole)
        if not whole or self.misses[folder] >= _MOST_MISSES:
            return False
        is_found = bool(self.agent.ask("look_for", path=whole))
        self.misses[folder] = 0 if is_found else self.misses[folder] + 1
        return is_found

    def real(self, path: Any, dir_fd: int | None = None) -> str:
        """Return a path without links, also for a descriptor."""
        if isinstance(path, int):
            return os.path.realpath(f"/proc/self/fd/{path}")
        base = "" if dir_fd is None else f"/proc/self/fd/{dir_fd}"
        return os.path.realpath(os.path.join(base, os.fsdecode(path)))

    def in_folder(self, whole: str) -> str:
        """Return a path relative to the working folder, or the first host's, if it is in one."""
        for root in filter(None, (self.agent.root, self.agent.first)):
            if whole.startswith(f"{root}/"):
                return whole[len(root) + 1 :]
        return ""

    def in_mirror(self, path: Any) -> str:
        """Return this host's path for one in the first host's folder; otherwise an empty text."""
        first, root = self.agent.first, self.agent.root
        if not first or isinstance(path, int):
            return ""
        text = path if type(path) is str else os.fsdecode(path)
        if not text.startswith(first) or text.startswith(root):
            return ""
        return root + text[len(first) :] if text[len(first) : len(first) + 1] in "/" else ""

    def located(self, path: Any) -> Any:
        """Return where to read `path`: in the mirror if only the first host's path lacks it."""
        if not (ours := self.in_mirror(path)) or (mine := _status(ours)) is None:
            return path
        if (theirs := _status(path)) is None:
            if stat.S_ISDIR(mine.st_mode):
                self._make_folders(os.path.normpath(os.fsdecode(path)))
            return ours
        # This host may have an old copy of the project at that path.
        is_old = theirs.st_ctime_ns < self.agent.begun_ns and not stat.S_ISDIR(theirs.st_mode)
        return ours if is_old else path

    def before_write(self, path: Any, dir_fd: int | None, *, keeps: bool) -> None:
        """Prepare a write of a file or a folder. If it `keeps` the contents, they must be there."""
        if not isinstance(path, str | bytes | os.PathLike):
            return
        source = self.located(path) if keeps else path
        if keeps:
            self.fetch(source, dir_fd, "appends")
        if not self.in_mirror(path):
            return
        # Worker 0 may have created the folder above it, which then only the mirror has.
        self.located(os.path.dirname(os.fsdecode(path)))
        is_missing = _status(path) is None
        is_unrelated = source is not path and not is_missing
        self.agent.ask("note_write", path=os.fsdecode(path), is_unrelated=is_unrelated)
        if source is not path and is_missing and os.path.isfile(source):
            with open(source, "rb") as old, open(path, "xb") as new:
                while data := old.read(_CHUNK_BYTES):
                    new.write(data)

    def drop_placeholder(self, path: Any, dir_fd: int | None) -> None:
        """Replace the placeholder of a file that is about to be truncated by an empty file."""
        with suppress(OSError, TypeError, ValueError):
            if is_placeholder(target := os.fsdecode(readlink(path, dir_fd=dir_fd))):
                unlink(path, dir_fd=dir_fd)
                mknod(path, properties_in(target)[2] | stat.S_IFREG, dir_fd=dir_fd)

    def _make_folders(self, path: str) -> None:
        """A script that has seen a folder may save into it, also with compiled code."""
        if _status(parent := os.path.dirname(path)) is None:
            self._make_folders(parent)
        with suppress(OSError):
            self.agent.ask("note_write", path=path, is_unrelated=False)
            mkdir(path)


def status_of(target: str, link: os.stat_result) -> os.stat_result:
    """Return what `stat` would show for the file that a placeholder stands for."""
    with suppress(OSError):
        # Compiled code has written through the link.
        return real_stat(target)
    size, time_ns, mode = properties_in(target)
    times = {f"st_{kind}time": time_ns / 1e9 for kind in "amc"}
    more = times | {f"{name}_ns": time_ns for name in times}
    more |= {"st_blksize": link.st_blksize, "st_blocks": -(-size // 512), "st_rdev": 0}
    return os.stat_result((stat.S_IFREG | mode, *link[1:6], size, *[time_ns // 10**9] * 3), more)


def with_time_of_writing(status: os.stat_result) -> os.stat_result:
    """Return a status whose ctime is its mtime."""
    reduced: Any = status.__reduce__()
    numbers, more = reduced[1]
    more |= {"st_ctime": status.st_mtime, "st_ctime_ns": status.st_mtime_ns}
    return os.stat_result((*numbers[:9], numbers[8]), more)


def _status(path: Any) -> os.stat_result | None:
    with suppress(OSError):
        return lstat(path)
    return None
