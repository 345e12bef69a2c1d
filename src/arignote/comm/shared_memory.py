"""Memory and locks shared by the workers of one host, freed when the last worker exits.

Named shared memory (/dev/shm/...) would leak gigabytes if a worker is killed before it can delete
it. So we use an anonymous file (memfd): the first worker creates it, the others open it through
/proc/PID/fd, and all of them map it. The kernel frees it when the last user exits.

Lock k is a kernel lock on byte k of that file (an open file description lock, Linux only). The
kernel releases the locks of a process that dies, so no worker waits for a dead one.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import struct
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path

import numpy as np
import numpy.typing as npt

from arignote.base.errors import LostWorkerError, UserError
from arignote.base.files import memory_file
from arignote.base.lazy import torch
from arignote.comm.base import Communicator

_WHAT = "the start of shared memory"
_PAGE = 4096
_PAGEMAP = Path("/proc/self/pagemap")
"""Holds 8 bytes per page of this process. The last byte has these flags: 0x80 for a page in memory,
0x40 for one that is swapped out, 0x20 for one that is shared or belongs to a file."""
_NOT_COPIED = bytes(flags for flags in range(256) if flags & 0x20 or flags < 0x40)
"""The flag values of a page that this process has not copied by writing to it."""
_SPIN_SECONDS = 0.0005
_NAP_SECONDS = 0.0002


class FileLocks:
    """Numbered inter-process locks, implemented as byte-range locks on a shared file.

    Args:
        descriptor: a descriptor from this worker's own `open` of the file. This object closes it.
        holders: a zero-initialized shared array that stores, for each lock, 1 plus the rank of its
            holder, or 0 if the lock is free.
        comm: the workers that use the locks; its `timeout_seconds` applies.
    """

    def __init__(self, descriptor: int, holders: npt.NDArray[np.int32], comm: Communicator) -> None:
        self._descriptor = descriptor
        self._holders = holders
        self._comm = comm
        self.close = weakref.finalize(self, os.close, descriptor)
        """Close the file; may be called more than once."""

    @contextmanager
    def held(self, number: int, what: str) -> Iterator[None]:
        """Hold lock `number` within the context.

        Raises:
            LostWorkerError: another worker held it for `timeout_seconds`.
        """
        begun = time.monotonic()
        while not self._try(fcntl.F_WRLCK, number):
            waited = time.monotonic() - begun
            # The holder writes its rank just after acquiring the lock, so this may still be 0.
            rank = int(self._holders[number]) - 1
            if waited > self._comm.timeout_seconds:
                holder = "a worker" if rank < 0 else self._comm.peers[rank]
                raise LostWorkerError(
                    f"{holder} has held {what} for {self._comm.timeout_seconds:g} s without "
                    f"releasing it. Check that worker, or increase {self._comm.timeout_name}."
                )
            self._comm.still_waiting(what, begun, [] if rank < 0 else [rank])
            time.sleep(0 if waited < _SPIN_SECONDS else _NAP_SECONDS)
        self._holders[number] = self._comm.rank + 1
        try:
            yield
        finally:
            self._holders[number] = 0
            self._try(fcntl.F_UNLCK, number)

    def _try(self, kind: int, number: int) -> bool:
        """Acquire or release lock `number` without waiting; return whether it succeeded."""
        request = struct.pack("hhqqi4x", kind, os.SEEK_SET, number, 1, 0)
        try:
            fcntl.fcntl(self._descriptor, fcntl.F_OFD_SETLK, request)
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EAGAIN):
                return False
            raise
        return True


class SharedRows:
    """A zero-initialized matrix in shared memory, by default with one row per worker.

    All ranks must construct it together. They must be on the same host.

    Args:
        elements, dtype: length and dtype of each row; the same on all workers.
        rows: number of rows; None means one per worker.
        locks: the number of locks to create. They keep the file open until `close` is called.

    Raises:
        UserError: the workers disagree on the size, or cannot open each other's memory.
    """

    locks: FileLocks

    def __init__(
        self,
        comm: Communicator,
        elements: int,
        dtype: torch.dtype,
        rows: int | None = None,
        *,
        locks: int = 0,
    ) -> None:
        self.elements = elements
        sizes = comm.allgather_object(elements, _WHAT)
        for rank, size in enumerate(sizes):
            if size != sizes[0]:
                raise UserError(
                    f"the flattened model has {size} elements on worker {rank}, but {sizes[0]} on "
                    "worker 0. All workers must build the same model."
                )
        self._row_bytes = max(1, -(-elements * dtype.itemsize // _PAGE)) * _PAGE
        count = rows or comm.size
        size = self._row_bytes * count
        shared, opened = _map(comm, size + 4 * locks)
        if locks:
            holders = np.frombuffer(shared, dtype=np.int32, offset=size)
            self.locks = FileLocks(opened, holders, comm)
        else:
            os.close(opened)
        flat = torch.frombuffer(shared, dtype=dtype, count=size // dtype.itemsize)
        self._rows = flat.view(count, -1)
        self.own_row = self._rows[comm.rank % count, :elements]
        """This worker's row, shape (elements,)."""
        self._address, self._dtype = self.own_row.data_ptr(), dtype

    @cached_property
    def rows(self) -> npt.NDArray[np.generic]:
        """All rows, shape (rows, elements + padding), C-contiguous."""
        return self._rows.numpy()

    def row(self, number: int) -> torch.Tensor:
        """Return row `number` as a tensor of shape (elements,)."""
        return self._rows[number, : self.elements]

    def close(self) -> None:
        """Close the locks; the kernel frees the memory when its last user exits."""
        self.locks.close()

    def offset(self, vector: torch.Tensor) -> int | None:
        """Return the offset of `vector` in this worker's row, or None if it is stored elsewhere."""
        start = vector.data_ptr() - self._address
        inside = 0 <= start < self._row_bytes and vector.dtype == self._dtype
        return start // self._dtype.itemsize if inside else None


class CommonVector:
    """A vector in shared memory, with a private copy-on-write view for each worker.

    Writes to `common` are visible to all workers. `private_view` shows the same memory,
    copy-on-write: when a worker writes there, the kernel copies the page for it, and the others see
    no change.

    Args:
        vector: the initial values, which must be equal on all workers.
    """

    def __init__(self, comm: Communicator, vector: torch.Tensor) -> None:
        shared, opened = _map(comm, vector.nbytes)
        self._private = mmap.mmap(opened, vector.nbytes, flags=mmap.MAP_PRIVATE)
        os.close(opened)
        self.common = torch.frombuffer(shared, dtype=vector.dtype)
        self.private_view = torch.frombuffer(self._private, dtype=vector.dtype)
        self._address = self.private_view.data_ptr()
        if comm.rank == 0:
            self.common.copy_(vector)
        comm.synchronize(_WHAT)

    def publish(self, part: slice) -> None:
        """Copy this worker's changes in `part` to shared memory, and discard its other changes.

        Each worker publishes its own part, and then all workers must synchronize.

        Raises:
            UserError: `share_memory_` has moved `private_view`, which then misses all updates.
        """
        if self.private_view.data_ptr() != self._address:
            raise UserError(
                "the weights were moved during training, by share_memory() or by sending them to "
                "another process, so the sharded optimizer cannot update them. Share or send a "
                "copy of the weights, or pass --rule bsp:sharded=off."
            )
        if self._was_written():
            self.common[part] = self.private_view[part]
            # Drop the copied pages: `private_view` shows the common memory again.
            self._private.madvise(mmap.MADV_DONTNEED)

    def _was_written(self) -> bool:
        """Return whether this worker has modified any page of its copy-on-write view."""
        first = self.private_view.data_ptr() // mmap.PAGESIZE
        pages = -(-len(self._private) // mmap.PAGESIZE)
        try:
            opened = os.open(_PAGEMAP, os.O_RDONLY)
        except OSError:
            return True  # Some containers hide the page map, so assume a write.
        try:
            entries = os.pread(opened, 8 * pages, 8 * first)
        finally:
            os.close(opened)
        return bool(entries[7::8].translate(None, _NOT_COPIED))


def _map(comm: Communicator, size: int) -> tuple[mmap.mmap, int]:
    """Map `size` bytes of shared memory on all workers; return the mapping and file descriptor."""
    made = memory_file("arignote") if comm.rank == 0 else -1
    try:
        if made >= 0:
            os.ftruncate(made, size)
        pid, number = comm.allgather_object([os.getpid(), made], _WHAT)[0]
        problem, shared, opened = "", None, -1
        try:
            opened = os.open(f"/proc/{pid}/fd/{number}", os.O_RDWR | os.O_CLOEXEC)
            shared = mmap.mmap(opened, size)
        except OSError as error:
            problem = error.strerror or str(error)
        # Now all workers have opened the file, so worker 0 may close it.
        problems = comm.allgather_object(problem, _WHAT)
    finally:
        if made >= 0:
            os.close(made)
    for rank, text in enumerate(problems):
        if text:
            raise UserError(
                f"worker {rank} cannot share memory with worker 0 ({text}), possibly because they "
                "run in separate containers. Pass --exchange asa:fp32 instead."
            )
    assert shared is not None
    return shared, opened
