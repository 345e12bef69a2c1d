"""Find out whether any process on this host has a file open for writing."""

from __future__ import annotations

import fcntl
import os
import signal
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

READ_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
_forked: dict[tuple[int, int], set[Path]] = {}
"""The workers' file descriptors that a child process inherited, keyed by (device, inode)."""


@contextmanager
def leased(path: Path) -> Iterator[bool | None]:
    """Try to take a read lease on a file, and yield whether the file is open for writing.

    None means unknown. Linux denies the lease if the file is open or mapped for writing. While the
    lease is held, new writers block.
    """
    with ExitStack() as stack:
        is_open: bool | None = None
        with suppress(OSError):
            handle = os.open(path, READ_FLAGS)
            stack.callback(os.close, handle)
            # The kernel signals us when a writer opens the file. SIGURG is ignored by default.
            fcntl.fcntl(handle, fcntl.F_SETSIG, signal.SIGURG)
            try:
                fcntl.fcntl(handle, fcntl.F_SETLEASE, fcntl.F_RDLCK)
                is_open = False
            except BlockingIOError:
                is_open = None if _is_remote(handle) else True
        yield is_open


def is_being_written(path: Path) -> bool | None:
    """Return whether a file is open for writing, or None if that cannot be determined.

    Descriptors that a worker's child process has merely inherited do not count.
    """
    with leased(path) as is_open:
        pass
    if not (is_open and (file := _file_at(path)) in _forked):
        return is_open
    descriptors = tuple(_forked[file])
    if any(_file_at(descriptor) == file for descriptor in descriptors):
        return True
    return any(not _is_inherited(found, descriptors) for found, _ in _writers_of(path))


def note_fork(pid: int, descriptors: Iterable[int]) -> None:
    """Record the file descriptors that a worker's child process is about to inherit."""
    for descriptor in (Path(f"/proc/{pid}/fd/{number}") for number in descriptors):
        _forked.setdefault(_file_at(descriptor), set()).add(descriptor)


def is_locked(path: Path) -> bool:
    """Return whether a process holds an exclusive `flock` on a file."""
    with suppress(OSError), os.fdopen(os.open(path, READ_FLAGS), "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def has_writer_without_append(path: Path) -> bool:
    """Return whether a process has the file open for writing without `O_APPEND`."""
    return any(not flags & os.O_APPEND for _, flags in _writers_of(path))


def type_of_device(device: int) -> str:
    """Return a device's mount information, which starts with the file system type."""
    return _types_of_devices().get(device, "")


def _writers_of(path: Path) -> Iterator[tuple[Path, int]]:
    """Yield each descriptor in /proc that is open for writing to a file, with its flags."""
    for process in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208
        with suppress(OSError):
            for symlink in Path("/proc", process, "fd").iterdir():
                with suppress(OSError):
                    if symlink.readlink() == path:
                        words = Path("/proc", process, "fdinfo", symlink.name).read_text().split()
                        if (flags := int(words[words.index("flags:") + 1], 8)) & os.O_ACCMODE:
                            yield symlink, flags


def _is_inherited(descriptor: Path, of_workers: Collection[Path]) -> bool:
    try:
        parent = (descriptor.parents[1] / "stat").read_bytes().rpartition(b")")[2].split()[1]
    except OSError, IndexError:
        return True  # The process has exited.
    return Path(f"/proc/{int(parent)}/fd/{descriptor.name}") in of_workers


def _file_at(path: Path) -> tuple[int, int]:
    with suppress(OSError):
        status = path.stat()
        return status.st_dev, status.st_ino
    return 0, 0


def _is_remote(handle: int) -> bool:
    """Return whether a file is on NFS or SMB, which deny leases even if there is no writer."""
    return type_of_device(os.fstat(handle).st_dev).startswith(("nfs", "cifs", "smb"))


@cache
def _types_of_devices() -> dict[int, str]:
    lines = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    return {
        os.makedev(*map(int, line.split()[2].split(":"))): line.partition(" - ")[2]
        for line in lines
    }
