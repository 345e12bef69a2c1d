"""Assemble incoming files in a hidden staging area, and move them into place atomically."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import heapq
import os
import shutil
import tempfile
import threading
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import IO, NamedTuple

import xxhash

from arignote.ssh.disk.backups import make_folder, remove_empty_folders
from arignote.ssh.disk.listing import OURS

CHUNK_BYTES = 1 << 20
_ARRIVING = "arriving-"
_AT_FDCWD, _NO_REPLACE, _EXCHANGE = -100, 1, 2


class Piece(NamedTuple):
    """A byte range of the file identified by `key`, whose full size is `total` bytes."""

    key: str
    offset: int
    size: int
    total: int


class _Partial:
    """A partially received file whose pieces may arrive in any order."""

    def __init__(self, file: IO[bytes]) -> None:
        self.file, self._end = file, 0
        self._ahead: list[tuple[int, int]] = []

    def write(self, offset: int, data: memoryview) -> int:
        """Write `data` at `offset`, and return the length of the file's contiguous prefix."""
        self.file.seek(offset)
        self.file.write(data)
        heapq.heappush(self._ahead, (offset, offset + len(data)))
        while self._ahead and self._ahead[0][0] <= self._end:
            self._end = max(self._end, heapq.heappop(self._ahead)[1])
        return self._end


class Staging:
    """A temporary directory for incoming files. A file gets a name only once it is complete.

    The user may delete the directory at any time, in which case its files are sent again.

    Args:
        near: a directory on the destination file system, if `parent` is on a different one. We must
            not create a subdirectory there, so staged files get hidden names instead.
    """

    def __init__(self, parent: Path, near: Path | None = None) -> None:
        self._near, self._hidden = near, f"{OURS}-{_ARRIVING}{os.getpid()}-{uuid.uuid4().hex}-"
        self._folder = parent / f"{_ARRIVING}{uuid.uuid4().hex}"
        self._partial: dict[str, _Partial] = {}
        self._whole: dict[str, Path] = {}
        self._lock = threading.RLock()
        self._claims: list[int] = []
        self._is_closed = False
        for folder in filter(is_abandoned, parent.glob(f"{_ARRIVING}*")):
            shutil.rmtree(folder, ignore_errors=True)
        for file in near.glob(f"{OURS}-{_ARRIVING}*") if near else ():
            with suppress(OSError):
                if not Path("/proc", file.name.split("-")[2]).exists():
                    file.unlink()

    def new_path(self) -> Path:
        """Return an unused path for a new staged file."""
        with self._lock:
            if self._is_closed:
                raise OSError(errno.EIO, "the workers of this run have already exited")
            if self._near and self._near.is_dir():
                return self._near / f"{self._hidden}{uuid.uuid4().hex}"
            if not self._folder.exists():
                make_folder(self._folder)
                self._claims.append(os.open(self._folder, os.O_RDONLY))
                with suppress(OSError):
                    fcntl.flock(self._claims[-1], fcntl.LOCK_SH | fcntl.LOCK_NB)
        return self._folder / uuid.uuid4().hex

    def write(self, pieces: Iterable[Piece], data: bytes) -> None:
        """Write pieces of incoming files. `data` is the concatenation of their contents."""
        rest = memoryview(data)
        for key, offset, size, total in pieces:
            with self._lock:
                part, rest = rest[:size], rest[size:]
                if key not in self._partial:
                    self._partial[key] = _Partial(self._unnamed())
                if self._partial[key].write(offset, part) < total:
                    continue
                file = self._partial.pop(key).file
            with file:
                self.add(key, self._named(file, total))

    def add(self, key: str, path: Path) -> None:
        """Register a complete file under `key`. Its `path` must come from `new_path`."""
        self.discard([key])
        self._whole[key] = path

    def has(self, key: str) -> bool:
        """Return whether the file `key` has been received completely."""
        return os.path.lexists(self._whole.get(key, ""))

    def take(self, key: str) -> Path | None:
        """Hand a complete file over to the caller and return its path, or None if there is none."""
        return self._whole.pop(key, None) if self.has(key) else None

    def discard(self, keys: Iterable[str]) -> None:
        """Delete these staged files, whether they are complete or partial."""
        with self._lock:
            for key in keys:
                with suppress(KeyError, OSError):
                    self._partial.pop(key).file.close()
                with suppress(KeyError, OSError):
                    self._whole.pop(key).unlink()

    def close(self) -> None:
        """Delete all staged files and the staging directory."""
        with self._lock:
            self._is_closed = True
            self.discard(list(self._partial))
            for file in self._near.glob(f"{self._hidden}*") if self._near else ():
                with suppress(OSError):
                    file.unlink()
            shutil.rmtree(self._folder, ignore_errors=True)
            remove_empty_folders(self._folder)
            while self._claims:
                os.close(self._claims.pop())

    def _unnamed(self) -> IO[bytes]:
        folder = self.new_path().parent
        try:
            return os.fdopen(os.open(folder, os.O_TMPFILE | os.O_RDWR, 0o600), "r+b")
        except OSError, AttributeError:
            return tempfile.TemporaryFile(dir=folder)

    def _named(self, file: IO[bytes], size: int) -> Path:
        file.flush()
        if size >= CHUNK_BYTES:
            # Older checkpoints may be deleted next, so this file must survive a power failure.
            os.fdatasync(file)
        path = self.new_path()
        try:
            # Python only follows the /proc symlink if it is given a directory descriptor.
            os.link(f"/proc/self/fd/{file.fileno()}", path, src_dir_fd=file.fileno())
        except OSError:
            file.seek(0)
            with path.open("wb") as copy:
                shutil.copyfileobj(file, copy, CHUNK_BYTES)
        return path


def is_abandoned(folder: Path) -> bool:
    """Return whether no running process holds a lock on this file or directory."""
    try:
        handle = os.open(folder, os.O_RDONLY)
    except OSError:
        return True
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    finally:
        os.close(handle)
    return True


def digest_of(handle: int, size: int) -> str:
    """Return a hash of the first `size` bytes of an open file."""
    hashed = xxhash.xxh3_128()
    for offset in range(0, size, CHUNK_BYTES):
        hashed.update(os.pread(handle, min(CHUNK_BYTES, size - offset), offset))
    return hashed.hexdigest()


def digest_at(path: Path) -> str:
    """Return a hash of a file's contents, or an empty string if the file cannot be read."""
    with suppress(OSError), path.open("rb", 0) as file:
        return digest_of(file.fileno(), os.fstat(file.fileno()).st_size)
    return ""


def hard_link_or_copy(source: Path, target: Path) -> None:
    """Hard-link `source` to `target`, or copy it if a hard link cannot be created."""
    try:
        os.link(source, target, follow_symlinks=False)
    except OSError:
        shutil.copy2(source, target, follow_symlinks=False)


@contextmanager
def beside(source: Path, target: Path) -> Iterator[Path]:
    """Temporarily move `source` to a hidden path on `target`'s file system, and yield that path."""
    near = target.with_name(f"{OURS}-{uuid.uuid4().hex}")
    try:
        if os.path.lexists(source):
            shutil.move(source, near)
        yield near
    finally:
        if os.path.lexists(near):
            shutil.move(near, source)


def move(source: Path, target: Path) -> None:
    """Atomically replace `target` with `source`, even across file systems."""
    try:
        source.replace(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        with beside(source, target) as near:
            near.replace(target)


def swap(ours: Path, theirs: Path) -> None:
    """Swap two paths, atomically where supported. Either path may be missing."""
    if not os.path.lexists(ours):
        theirs.rename(ours)
        return
    flags = _EXCHANGE if os.path.lexists(theirs) else _NO_REPLACE
    number = errno.ENOSYS
    if hasattr(_libc(), "renameat2"):
        if not _libc().renameat2(_AT_FDCWD, bytes(ours), _AT_FDCWD, bytes(theirs), flags):
            return
        number = ctypes.get_errno()
    if number not in (errno.ENOSYS, errno.EINVAL):
        raise OSError(number, os.strerror(number), str(theirs))
    # Network file systems do not support renameat2.
    old = ours.with_name(f"{ours.name}.old")
    if flags == _EXCHANGE:
        hard_link_or_copy(theirs, old)
    ours.replace(theirs)
    if flags == _EXCHANGE:
        old.rename(ours)


@cache
def _libc() -> ctypes.CDLL:
    """Load libc lazily, so that a non-Linux host can still report that it is unsupported."""
    return ctypes.CDLL(None, use_errno=True)
