"""Copy checkpoint files between workers that do not share a file system.

Each file is sent in chunks along a chain, from the worker that has it through all workers that need
it. A worker forwards one chunk while it receives the next, so many hosts take hardly longer than
two. All workers synchronize after each chunk, so the timeout applies per chunk, not per file.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import torch

from arignote.base.files import file_sha256, flush
from arignote.comm.base import Communicator

_PIECE_BYTES = 4 * 2**20
_TAG = 8
_WHAT = "copying a checkpoint to other hosts"


@dataclass
class _FileCopy:
    """The plan for sending one file along a chain of workers."""

    size: int
    chain: list[int]
    """The rank that has the file, followed by the ranks that need it."""
    path: Path | None
    """The file in which this worker reads and writes chunks; None if it is not in the chain."""

    @property
    def pieces(self) -> int:
        return math.ceil(self.size / _PIECE_BYTES)

    def buffer(self, piece: int) -> torch.Tensor:
        length = min(_PIECE_BYTES, self.size - piece * _PIECE_BYTES)
        return torch.zeros(length, dtype=torch.uint8, device="cpu")


def copy_files(comm: Communicator, offers: Mapping[str, Path], wants: Mapping[str, Path]) -> str:
    """Copy files from the workers that offer them to the workers that request them.

    An existing file is replaced atomically, and only if it differs. All ranks must call this.

    Args:
        offers: this worker's files by name; those that do not exist are left out.
        wants: where this worker puts the files of these names.

    Returns:
        The first failure on any worker; empty if there was none.
    """
    return _Transfer(comm).run(offers, wants)


class _Transfer:
    """Runs a file transfer. A worker with a disk error keeps participating, to avoid a hang."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._problem = ""

    def run(self, offers: Mapping[str, Path], wants: Mapping[str, Path]) -> str:
        # Files arrive under hidden names, so that a failure leaves the existing ones as they were.
        suffix = uuid.uuid4().hex
        incoming = {name: path.with_name(f".{path.name}.{suffix}") for name, path in wants.items()}
        copies = self._plan(offers, incoming)
        arriving = [name for name, one in copies.items() if self._comm.rank in one.chain[1:]]
        for name in arriving:
            with self._noting_failure():
                incoming[name].parent.mkdir(parents=True, exist_ok=True)
                incoming[name].touch()
        # The source needs `pieces` rounds to send a file, and each further hop adds one round.
        turns = max((one.pieces + len(one.chain) - 2 for one in copies.values()), default=0)
        for turn in range(turns):
            self._pass_on(list(copies.values()), turn)
            if problem := self._first_problem():
                break
        else:
            if not self._problem:
                for name in arriving:
                    with self._noting_failure():
                        _put_in_place(incoming[name], wants[name])
            problem = self._first_problem()
        for name in arriving:
            with suppress(OSError):
                incoming[name].unlink()
        return problem

    def _plan(
        self, offers: Mapping[str, Path], incoming: Mapping[str, Path]
    ) -> dict[str, _FileCopy]:
        """Return the files to transfer, by name, in the same order on all workers.

        All ranks must call this.
        """
        comm = self._comm
        sizes = {}
        for name, path in offers.items():
            with self._noting_failure():
                if path.is_file():
                    # On a shared file system, other hosts see appended data only after a flush.
                    flush(path)
                    sizes[name] = path.stat().st_size
        every = comm.allgather_object([sizes, list(incoming)], _WHAT)
        wanted = [set(names) for _, names in every]
        copies = {}
        for source, (offered, _) in enumerate(every):
            # Start each chain at the rank after its source, to spread the load over all links.
            others = [*range(source + 1, comm.size), *range(source)]
            for name, size in offered.items():
                if targets := [rank for rank in others if name in wanted[rank]]:
                    here = offers[name] if comm.rank == source else incoming.get(name)
                    copies[name] = _FileCopy(size, [source, *targets], here)
        return copies

    def _pass_on(self, copies: list[_FileCopy], turn: int) -> None:
        """Forward one chunk of each file to the next worker in its chain, and receive one chunk."""
        comm = self._comm
        requests = []
        sent = []
        received = []
        for copy in copies:
            if copy.path is None:
                continue
            place = copy.chain.index(comm.rank)
            # Each worker is one chunk behind the one before it in the chain.
            outgoing = turn - place
            arriving = turn - place + 1
            if place > 0 and 0 <= arriving < copy.pieces:
                buffer = copy.buffer(arriving)
                requests.append(comm.receive(buffer, copy.chain[place - 1], _TAG))
                received.append((copy.path, buffer))
            if place < len(copy.chain) - 1 and 0 <= outgoing < copy.pieces:
                buffer = copy.buffer(outgoing)
                sent.append(buffer)  # The buffer must stay alive until the send is complete.
                with self._noting_failure(), copy.path.open("rb") as file:
                    file.seek(outgoing * _PIECE_BYTES)
                    if file.readinto(buffer.numpy().data) != len(buffer):
                        raise OSError(f"{copy.path} was truncated while it was being copied")
                requests.append(comm.send(buffer, copy.chain[place + 1], _TAG))
        if requests:
            comm.wait(requests, _WHAT)
        for path, buffer in received:
            with self._noting_failure(), path.open("ab") as target:
                target.write(buffer.numpy().data)

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._problem = self._problem or f"worker {self._comm.rank}: {error}"

    def _first_problem(self) -> str:
        return next(filter(None, self._comm.allgather_object(self._problem, _WHAT)), "")


def _put_in_place(received: Path, target: Path) -> None:
    # On a shared file system, the target may be the source file, which is still being appended to.
    if target.is_file() and file_sha256(target) == file_sha256(received):
        return
    flush(received)
    received.replace(target)
