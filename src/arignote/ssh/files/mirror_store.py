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
from arignote.ssh.channel import SILENT_SECONDS
from arignote.ssh.files.mirror import RECORD, UNFINISHED, Mirror

_LOCK_SECONDS = 3 * SILENT_SECONDS
_UNUSED_SECONDS = 30 * 86400


def mirrors_folder() -> Path:
    """Return the folder that has this host's mirrors."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return (cache / "arignote" / "mirrors").resolve()


def open_mirror(name: str, folder: str, run: str, number: int | None) -> tuple[int, Mirror]:
    """Lock a mirror until this process ends, and return it with its number.

    Args:
        name: tells the mirrored folder from others.
        number: that of this run's mirror, if it has one; otherwise we take the first free one.
    """
    mirrors = mirrors_folder()
    mirrors.mkdir(mode=0o700, parents=True, exist_ok=True)
    if number is None:
        # A mirror in which a run was interrupted comes first, so that its files come back.
        marks = mirrors.glob(f"{name}-*[0-9]/{UNFINISHED}")
        first = sorted(int(mark.parent.name.rpartition("-")[2]) for mark in marks)
        numbers = itertools.chain(first, itertools.count(1))
        number = next(n for n in numbers if _lock(mirrors / f"{name}-{n}", 0))
    # This run's last agent may not have noticed yet that its connection is gone.
    elif not _lock(mirrors / f"{name}-{number}", _LOCK_SECONDS):
        raise UserError(f"another run has taken {mirrors}/{name}-{number}: start again")
    return number, Mirror(mirrors / f"{name}-{number}", folder, run)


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
                for name in (RECORD, "trees", "journal"):
                    (root / name).unlink(missing_ok=True)


def _lock(root: Path, seconds: float) -> bool:
    """Lock a mirror until this process ends; return False if another one keeps it for so long."""
    root.mkdir(exist_ok=True)
    handle = os.open(root / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    deadline = time.monotonic() + seconds
    while True:
        with suppress(BlockingIOError):
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        if time.monotonic() >= deadline:
            os.close(handle)
            return False
        time.sleep(0.1)
