"""Lock, reopen and clean up the mirrors (cached directory copies) stored on a remote host."""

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
"""How long to wait for a mirror's lock, which an agent that is still exiting may hold."""
_UNUSED_SECONDS = 30 * 86400


def mirrors_folder() -> Path:
    """Return the directory in which this host caches its copies of the user's directories."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return (cache / "arignote" / "mirrors").resolve()


def open_mirror(
    name: str, folder: str, run: str, number: int | None, *, is_pooled: bool = False
) -> tuple[int, Mirror]:
    """Lock a cached directory copy for this process, and return its number and its `Mirror`.

    Args:
        name: identifies the original directory.
        number: the number of this run's mirror, or None to take the first unlocked mirror.
        is_pooled: see `MirrorName`.
    """
    mirrors = mirrors_folder()
    mirrors.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock: int | None
    if number is None:
        # Prefer the mirror of an interrupted run, so that its files are copied back.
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
    """Lock the cached copy that an interrupted run used, unless a later run has reused it."""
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
    """Migrate a directory copy cached by release 0.8.0 or earlier into the empty `mirror`."""
    for root in sorted(mirror.root.parent.glob(f"{name}-*[0-9]")):
        if mirror.has_record or any(mirror.work.iterdir()):
            return
        if (root / "work" / folder).is_dir() and (lock := _lock(root, 0)) is not None:
            other = Mirror(root, folder, "", lock)
            # A journal or an `unfinished` marker means that the copy was a working directory.
            if other.has_record and not (other.journal.exists() or other.unfinished.exists()):
                mirror.take_over(other)
            other.unlock()


def prune(mirrors: Path) -> None:
    """Delete the cached directory copies that have not been used for 30 days.

    A copy is kept if it may hold results that were never copied back.
    """
    for root in mirrors.iterdir():
        with suppress(OSError, UserError), (root / "lock").open("r+") as lock:
            if time.time() - (root / RECORD).stat().st_mtime < _UNUSED_SECONDS:
                continue
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # A script may have written a result next to its working directory.
            if len(folders := list((root / "work").iterdir())) != 1:
                continue
            mirror = Mirror(root, folders[0].name, "")
            if mirror.has_record and not mirror.scan().has_leftovers:
                shutil.rmtree(mirror.work)
                mirror.forget()


def _lock(root: Path, seconds: float) -> int | None:
    """Lock a cached copy and return the lock's file descriptor, or None after `seconds`."""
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
