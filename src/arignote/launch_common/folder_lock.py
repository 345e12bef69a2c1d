"""Only one launcher writes into a run's folder: it finds a free name, and holds a lock."""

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
    """Create `wanted`, or else the first of `wanted-2`, `wanted-3`, ... that is free; return it.

    Runs that start in the same second, as the tasks of a job array do, want the same name.
    """
    folder, number = wanted, 1
    # `only_launcher` explains why a folder cannot be written.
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
    """Hold the run's lock, so that no other launcher writes into the same folder.

    Raises:
        UserError: another launcher holds it, or the folder cannot be written.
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
            # A resume that fails must leave the folder as it was.
            if not existed:
                with suppress(OSError):
                    path.unlink()


def _take(lock: TextIO, path: Path) -> bool:
    """Lock the open file `path`; return False if another launcher holds it, or held it just now."""
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # A lock on a file that its last holder has removed would keep nobody out.
        return os.path.samestat(os.fstat(lock.fileno()), path.stat())
    except (BlockingIOError, FileNotFoundError):
        return False
    except OSError:
        # Some shared file systems have no locks.
        return True


def has_launcher(run_folder: Path) -> bool:
    """Whether a launcher holds the run's lock; True if the file system has no locks."""
    try:
        with (run_folder / _LOCK_FILE).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except OSError:
        return True
    return False
