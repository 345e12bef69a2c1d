"""The mirrors in a host's cache: lock one for a run, and remove those that nobody uses."""

from __future__ import annotations

import fcntl
import itertools
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

from arignote.base.errors import UserError
from arignote.ssh.files.mirror import RECORD, UNFINISHED, Mirror
from arignote.ssh.protocol.agent import Reopened

_LOCK_SECONDS = 60.0
"""The launcher has ended the agents that it knows to be deserted. Others may be about to end."""
_UNUSED_SECONDS = 30 * 86400


def mirrors_folder() -> Path:
    """Return the folder that has this host's mirrors."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return (cache / "arignote" / "mirrors").resolve()


def open_mirror(
    name: str, folder: str, run: str, number: int | None, *, is_pooled: bool = False
) -> tuple[int, Mirror]:
    """Lock a mirror until this process ends, and return it with its number.

    Args:
        name: tells the mirrored folder from others.
        number: that of this run's mirror, if it has one; otherwise we take the first free one.
        is_pooled: see `MirrorName`.
    """
    mirrors = mirrors_folder()
    mirrors.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock: int | None
    if number is None:
        # A mirror in which a run was interrupted comes first, so that its files come back.
        marks = mirrors.glob(f"{name}-*[0-9]/{UNFINISHED}")
        first = sorted(int(mark.parent.name.rpartition("-")[2]) for mark in marks)
        others = (n for n in itertools.count(1) if n not in first)
        numbers = itertools.chain([] if is_pooled else first, others)
        locks = ((n, _lock(mirrors / f"{name}-{n}", 0)) for n in numbers)
        number, lock = next((n, lock) for n, lock in locks if lock is not None)
    elif (lock := _lock(mirrors / f"{name}-{number}", _LOCK_SECONDS)) is None:
        raise UserError(
            f"another run is now using the directory {mirrors}/{name}-{number} on this host. Run "
            "the command again."
        )
    return number, Mirror(mirrors / f"{name}-{number}", folder, run, lock)


def reopen_mirror(path: Path, run: str) -> tuple[Reopened, Mirror | None]:
    """Lock the mirror that a run has had at this path, if it is still as that run has left it."""
    root = mirrors_folder() / path.parent.parent.name
    if not ((root / "work" / path.name).is_dir() and (root / RECORD).exists()):
        return Reopened.ABSENT, None
    if not Mirror(root, path.name, run).is_of_this_run:
        return Reopened.TAKEN, None
    if (lock := _lock(root, _LOCK_SECONDS)) is None:
        raise UserError(
            f"an interrupted run is still using {root} while it waits for its launcher to "
            "reconnect. Try again in a few minutes."
        )
    mirror = Mirror(root, path.name, run, lock)
    if mirror.scan().has_leftovers:
        return Reopened.HAS_LEFTOVERS, mirror
    mirror.unfinished.unlink(missing_ok=True)
    return Reopened.CLEAN, mirror


def adopt(mirror: Mirror, name: str, folder: str) -> None:
    """Give a new mirror the copy that a release up to 0.8.0 has made of a folder in it."""
    for root in sorted(mirror.root.parent.glob(f"{name}-*[0-9]")):
        if mirror.has_record or any(mirror.work.iterdir()):
            return
        if (root / "work" / folder).is_dir() and (lock := _lock(root, 0)) is not None:
            other = Mirror(root, folder, "", lock)
            # With these files, the folder has been a working folder.
            if other.has_record and not (other.journal.exists() or other.unfinished.exists()):
                mirror.take_over(other)
            other.unlock()


def prune(mirrors: Path) -> None:
    """Empty the mirrors that no run has used for 30 days, unless they may have an only copy."""
    for root in mirrors.iterdir():
        with suppress(OSError, UserError), (root / "lock").open("r+") as lock:
            if time.time() - (root / RECORD).stat().st_mtime < _UNUSED_SECONDS:
                continue
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # A script may have written a result beside its working folder.
            if len(folders := list((root / "work").iterdir())) != 1:
                continue
            mirror = Mirror(root, folders[0].name, "")
            if mirror.has_record and not mirror.scan().has_leftovers:
                shutil.rmtree(mirror.work)
                mirror.forget()


def _lock(root: Path, seconds: float) -> int | None:
    """Return a descriptor that locks a mirror; None if another process keeps it for so long."""
    root.mkdir(exist_ok=True)
    handle = os.open(root / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    deadline = time.monotonic() + seconds
    while True:
        with suppress(BlockingIOError):
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return handle
        if time.monotonic() >= deadline:
            os.close(handle)
            return None
        time.sleep(0.1)
