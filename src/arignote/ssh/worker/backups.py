"""Back up the files that a local worker overwrites or deletes while the inputs are in doubt.

If only some workers have found a checkpoint, the run may replace it with a damaged one before the
launcher can stop the run. This module calls `posix` directly, which bypasses our file patches.
"""

from __future__ import annotations

import fcntl
import os
import posix
import stat
from contextlib import suppress

from arignote.ssh.worker.reports import started_ns

DOUBT = "doubt"
"""This file is in the control directory while a host may have different inputs. On the local host,
it contains the path of the backup directory."""


def is_in_doubt() -> bool:
    """Return whether the launcher suspects that the hosts have different inputs."""
    return posix.access(f"{os.environ.get('ARIGNOTE_CONTROL')}/{DOUBT}", os.F_OK)


def back_up(whole: str, root: str, *, is_removed: bool) -> None:
    """Back up the files at or below the absolute path `whole` that are older than the run.

    Args:
        root: the working directory, with a final slash.
        is_removed: whether the files are unlinked rather than rewritten, so that hard links to them
            keep their contents.
    """
    # A failed backup must not fail the worker, whose own file may need the disk space more.
    with suppress(OSError):
        doubt = posix.open(f"{os.environ.get('ARIGNOTE_CONTROL')}/{DOUBT}", os.O_RDONLY)
        try:
            if folder := os.fsdecode(os.read(doubt, 1 << 16)):
                # Another worker must not truncate a file while this worker copies it.
                fcntl.flock(doubt, fcntl.LOCK_EX)
                # The script may remove a directory that contains the backups.
                if not f"{folder}/".startswith(f"{whole}/"):
                    target = f"{folder}/{whole.removeprefix(root).lstrip('/')}"
                    _keep(whole, target, is_removed=is_removed)
        finally:
            os.close(doubt)


def _keep(source: str, target: str, *, is_removed: bool) -> None:
    status = posix.lstat(source)
    if stat.S_ISDIR(status.st_mode):
        for name in posix.listdir(source) if is_removed else ():
            with suppress(OSError):
                _keep(f"{source}/{name}", f"{target}/{name}", is_removed=True)
    elif stat.S_ISREG(status.st_mode) and status.st_mtime_ns < started_ns():
        _make_folder(os.path.dirname(target))
        if is_removed:
            with suppress(OSError):
                posix.link(source, target)
                return
        _copy(source, target, status)


def _make_folder(folder: str) -> None:
    if not posix.access(folder, os.F_OK):
        _make_folder(os.path.dirname(folder))
        # The original directory may have been private.
        posix.mkdir(folder, 0o700)


def _copy(source: str, target: str, status: os.stat_result) -> None:
    with open(posix.open(source, os.O_RDONLY), "rb", 0) as old:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with open(posix.open(target, flags, stat.S_IMODE(status.st_mode)), "wb", 0) as new:
            try:
                while os.sendfile(new.fileno(), old.fileno(), None, 1 << 30):
                    pass
            except OSError:
                posix.unlink(target)
                raise
    posix.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
