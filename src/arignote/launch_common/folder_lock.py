"""Give each launcher exclusive use of its run directory, with a unique name and a file lock."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TextIO

from arignote.base.errors import UserError

_LOCK_FILE = ".lock"


def claim_folder(wanted: Path) -> Path:
    """Create and return the directory `wanted`, adding `-2`, `-3`, ... if the name is taken.

    Runs that start in the same second, like the tasks of a job array, get the same default name.
    """
    folder, number = wanted, 1
    # Ignore errors here, because `only_launcher` reports an unwritable directory.
    with suppress(OSError, UnicodeError):
        wanted.parent.mkdir(parents=True, exist_ok=True)
        while True:
            with suppress(FileExistsError):
                folder.mkdir()
                break
            number += 1
            folder = wanted.with_name(f"{wanted.name}-{number}")
    return folder


@contextmanager
def only_launcher(run_folder: Path) -> Iterator[None]:
    """Lock the run directory so that no other launcher can write to it.

    Raises:
        UserError: another launcher holds the lock, or the directory is not writable.
    """
    path = run_folder / _LOCK_FILE
    try:
        run_folder.mkdir(parents=True, exist_ok=True)
        existed = path.exists()
        lock = path.open("a")
    except UnicodeError:
        raise UserError(
            f"the name of the run directory {str(run_folder)!r} is not valid UTF-8"
        ) from None
    except OSError as error:
        raise UserError(
            f"cannot write to the run directory {run_folder}: {error.strerror}"
        ) from None
    with lock:
        if not _take(lock, path):
            raise UserError(f"{run_folder} is in use by another arignote process")
        try:
            yield
        finally:
            # A failed resume must leave the directory unchanged.
            if not existed:
                with suppress(OSError):
                    path.unlink()


def _take(lock: TextIO, path: Path) -> bool:
    """Try to lock the open file. Return False if another launcher has locked or deleted it."""
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # A lock on a file that its last holder has removed would keep nobody out.
        return os.path.samestat(os.fstat(lock.fileno()), path.stat())
    except BlockingIOError, FileNotFoundError:
        return False
    except OSError:
        # Some shared file systems have no locks.
        return True


def has_launcher(run_folder: Path) -> bool:
    """Return whether a launcher has locked the run directory, or True if we cannot tell."""
    try:
        with (run_folder / _LOCK_FILE).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except OSError:
        return True
    return False
