"""The MPI communicator behind a torch.distributed process group, for any subset of the ranks.

Tensors are sent as raw bytes with nonblocking calls, so every transfer can time out with an error.
"""

from __future__ import annotations

import ctypes
import itertools
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from arignote.comm.base import Peer, Request
from arignote.comm.group import GroupCommunicator
from arignote.comm.mailbox import Mailbox, buffers
from arignote.comm.mpi import MPICommunicator

_YIELDS = 100
"""How many times a wait yields the CPU before it polls normally. This takes about 100 µs."""

_numbers = itertools.count()
_closed: list[MPIGroup] = []
"""Communicators that this worker no longer uses, but whose MPI communicators still exist."""
_abandoned: list[object] = []
"""Unfinished operations, kept alive because MPI may use their buffers until it is finalized."""
# MPI is finalized after Python has cleared its modules, so this list must outlive them.
ctypes.pythonapi.Py_IncRef(ctypes.py_object(_abandoned))


class MPIGroup(GroupCommunicator, MPICommunicator):
    """An MPI communicator for a subset of the workers. Only its members need to construct it.

    Args:
        ranks: the global ranks of the members.
        tag: must match on all members, and differ between groups that are created concurrently.
    """

    mailbox: Mailbox
    _disturbed = False
    """Whether this worker may have sent something that nobody will receive."""

    def __init__(self, ranks: Sequence[int], tag: int, timeout_seconds: float) -> None:
        from mpi4py import MPI

        everyone = MPI.COMM_WORLD.Get_group()
        members = everyone.Incl(list(ranks))
        comm = MPI.COMM_WORLD.Create_group(members, tag)
        members.Free()
        everyone.Free()
        # Set placeholder peers, so that a timeout during startup can name the members.
        self.peers = tuple(Peer(rank, "unknown", 0) for rank in ranks)
        super().__init__(comm, timeout_seconds)
        self.peers = tuple(
            Peer(rank, peer.host, peer.pid) for rank, peer in zip(ranks, self.peers, strict=True)
        )
        self.mailbox = Mailbox(comm, self.peers)
        self._name = self._free_closed()

    def _free_closed(self) -> str:
        """Free the communicators that all members have closed and that have no messages in flight.

        MPI reuses the ID of a freed communicator, so a later communicator could receive the
        leftover messages of an operation that timed out. Only the sender knows about them, and
        `close` must not block. So the members compare their message counts when they create the
        next group.

        Returns:
            A name for this communicator that is the same on all members.
        """
        mine = {one._name: one for one in _closed if not one._disturbed and not one.mailbox.pending}
        note = [next(_numbers), {name: one.mailbox.balance for name, one in mine.items()}]
        notes = self.allgather_object(note, "the creation of a group")
        for name, closed in mine.items():
            balances = [theirs[name] for _, theirs in notes if name in theirs]
            if len(balances) == closed.size and not sum(balances):
                _closed.remove(closed)
                closed.mailbox.comm.Free()
                MPICommunicator.close(closed)
        return f"{self.peers[0].rank}.{notes[0][0]}"

    def gather_bytes(self, own: bytes, what: str) -> bytes:
        everything = bytearray(len(own) * self.size)
        self._complete(self._comm.Iallgather(own, everything), what, (own, everything), _YIELDS)
        return bytes(everything)

    def gather_rows(self, row: npt.NDArray[Any], what: str) -> npt.NDArray[Any]:
        rows = np.empty((self.size, *row.shape), row.dtype)
        self._complete(self._comm.Iallgather(row, rows), what, (row, rows))
        return rows

    def gather_vectors(self, vector: torch.Tensor, what: str) -> torch.Tensor:
        rows = vector.new_empty(self.size, len(vector))
        (own,), (everything,) = self._buffers(vector), self._buffers(rows)
        self._complete(self._comm.Iallgather(own, everything), what, (vector, rows))
        return rows

    def broadcast_from(self, root: int, data: torch.Tensor, what: str) -> None:
        for part in self._buffers(data):
            self._complete(self._comm.Ibcast(part, root), what, data)

    def _complete(self, request: Any, what: str, memory: object, yields: int = 0) -> None:
        try:
            for _ in range(yields):
                if request.Test():
                    return
                # The worker that we are waiting for may need this CPU core.
                os.sched_yield()
            if not self._poll(request.Test, what):
                self._name_missing(what)
        except BaseException:
            self.abandon((request, memory))
            raise

    def _buffers(self, tensor: torch.Tensor) -> Sequence[Any]:
        return buffers(self._mpi, tensor)

    def wait(self, requests: Sequence[Request], what: str) -> None:
        try:
            super().wait(requests, what)
        except BaseException:
            self.abandon(requests)
            raise

    def wait_at_most(
        self, seconds: float, done: Callable[[], bool], what: str, peers: Sequence[int] = ()
    ) -> bool:
        deadline = time.monotonic() + seconds
        while not self._poll(lambda: done() or time.monotonic() > deadline, what, peers):
            pass
        return done()

    def _here(self, what: str) -> dict[int, str]:
        # A worker that is not waiting never receives the status query, so it stays in flight.
        self._disturbed = True
        return super()._here(what)

    def abandon(self, operations: object) -> None:
        self._disturbed = True
        _abandoned.append(operations)

    def stop_threads(self) -> None:
        # The garbage collector may call this from one of these threads, which cannot join itself.
        for stop in (self.mailbox.stop, self._watchdog.close):
            with suppress(RuntimeError):
                stop()
        if unfinished := [one for one in self.mailbox.pending.copy() if not one.done()]:
            self.abandon(unfinished)

    def close(self) -> None:
        """Mark the communicator as closed, without waiting for the other members."""
        self.stop_threads()
        _closed.append(self)
