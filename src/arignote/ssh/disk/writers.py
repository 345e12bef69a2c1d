"""Find out whether any process on this host has a file open for writing."""

from __future__ import annotations

import fcntl
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

READ_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK


@contextmanager
def leased(path: Path) -> Iterator[bool | None]:
    """Yield whether a file is open or mapped for writing; None if Linux does not tell us.

    Linux gives no lease on such a file. If it gives one, new writers wait until the block ends.
    """
    with ExitStack() as stack:
        is_open: bool | None = None
        with suppress(OSError):
            handle = os.open(path, READ_FLAGS)
            stack.callback(os.close, handle)
            # A new writer makes the kernel send us a signal. This one is ignored.
            fcntl.fcntl(handle, fcntl.F_SETSIG, signal.SIGURG)
            try:
                fcntl.fcntl(handle, fcntl.F_SETLEASE, fcntl.F_RDLCK)
                is_open = False
            except BlockingIOError:
                is_open = None if _is_remote(handle) else True
        yield is_open


def is_being_written(path: Path) -> bool | None:
    """Return what `leased` yields."""
    with leased(path) as is_open:
        return is_open


def is_locked(path: Path) -> bool:
    """Return whether a process holds an exclusive `flock` on a file."""
    with suppress(OSError), os.fdopen(os.open(path, READ_FLAGS), "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def has_writer_without_append(path: Path) -> bool:
    """Return whether a process writes at its own position, and so over what others append."""
    for process in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208
        with suppress(OSError):
            for symlink in Path("/proc", process, "fd").iterdir():
                with suppress(OSError):
                    if symlink.readlink() == path:
                        words = Path("/proc", process, "fdinfo", symlink.name).read_text().split()
                        flags = int(words[words.index("flags:") + 1], 8)
                        if flags & os.O_ACCMODE and not flags & os.O_APPEND:
                            return True
    return False


def _is_remote(handle: int) -> bool:
    """NFS and other network file systems refuse leases, also on files that nobody writes."""
    return _types_of_devices().get(os.fstat(handle).st_dev, "").startswith(("nfs", "cifs", "smb"))


@cache
def _types_of_devices() -> dict[int, str]:
    lines = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    return {
        os.makedev(*map(int, line.split()[2].split(":"))): line.partition(" - ")[2]
        for line in lines
    }
