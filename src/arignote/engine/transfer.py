"""Copy files between workers that have no folder in common.

A file travels in pieces along a chain: from the worker that offers it through all that want it.
Each passes a piece on while it receives the next, so many hosts take hardly longer than two. All
workers meet after each piece, so the deadline of a wait holds for one piece, not for a whole file.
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
class _Journey:
    """One file on its way."""

    size: int
    chain: list[int]
    """The worker that offers it, and then those that want it."""
    path: Path | None
    """Where this worker reads and writes its pieces; None if it is not in the chain."""

    @property
    def pieces(self) -> int:
        return math.ceil(self.size / _PIECE_BYTES)

    def buffer(self, piece: int) -> torch.Tensor:
        length = min(_PIECE_BYTES, self.size - piece * _PIECE_BYTES)
        return torch.zeros(length, dtype=torch.uint8)


def copy_files(comm: Communicator, offers: Mapping[str, Path], wants: Mapping[str, Path]) -> str:
    """Give each worker the files that it wants, as far as a worker offers them; collective.

    A file that exists already is replaced at once, and only if its content differs.

    Args:
        offers: this worker's files by name; those that do not exist are left out.
        wants: where this worker puts the files of these names.

    Returns:
        The first failure on any worker; empty if there was none.
    """
    return _Transfer(comm).run(offers, wants)


class _Transfer:
    """A worker whose disk fails still sends and receives, because the others would wait for it."""

    def __init__(self, comm: Communicator) -> None:
        self._comm, self._problem = comm, ""

    def run(self, offers: Mapping[str, Path], wants: Mapping[str, Path]) -> str:
        suffix = uuid.uuid4().hex
        incoming = {name: path.with_name(f".{path.name}.{suffix}") for name, path in wants.items()}
        journeys = self._plan(offers, incoming)
        arriving = [name for name, one in journeys.items() if self._comm.rank in one.chain[1:]]
        for name in arriving:
            with self._noting_failure():
                incoming[name].parent.mkdir(parents=True, exist_ok=True)
                incoming[name].touch()
        turns = max((one.pieces + len(one.chain) - 2 for one in journeys.values()), default=0)
        for turn in range(turns):
            self._pass_on(list(journeys.values()), turn)
            if problem := self._first_problem():
                break
        else:
            for name in arriving if not self._problem else ():
                with self._noting_failure():
                    _put_in_place(incoming[name], wants[name])
            problem = self._first_problem()
        for name in arriving:
            with suppress(OSError):
                incoming[name].unlink()
        return problem

    def _plan(
        self, offers: Mapping[str, Path], incoming: Mapping[str, Path]
    ) -> dict[str, _Journey]:
        """Return the files that travel by name, in the same order on all workers; collective."""
        comm, sizes = self._comm, {}
        for name, path in offers.items():
            with self._noting_failure():
                if path.is_file():
                    # On a shared file system, others see a growing file whole only after this.
                    flush(path)
                    sizes[name] = path.stat().st_size
        every = comm.allgather_object([sizes, list(incoming)], _WHAT)
        wanted = [set(names) for _, names in every]
        journeys = {}
        for source, (offered, _) in enumerate(every):
            # Each chain begins behind its source, so that all links carry a share.
            others = [*range(source + 1, comm.size), *range(source)]
            for name, size in offered.items():
                if targets := [rank for rank in others if name in wanted[rank]]:
                    here = offers[name] if comm.rank == source else incoming.get(name)
                    journeys[name] = _Journey(size, [source, *targets], here)
        return journeys

    def _pass_on(self, journeys: list[_Journey], turn: int) -> None:
        """Move one piece of each file over each link of its chain."""
        comm, requests, sent, received = self._comm, [], [], []
        for journey in journeys:
            if journey.path is None:
                continue
            place = journey.chain.index(comm.rank)
            outgoing, arriving = turn - place, turn - place + 1
            if place > 0 and 0 <= arriving < journey.pieces:
                buffer = journey.buffer(arriving)
                requests.append(comm.receive(buffer, journey.chain[place - 1], _TAG))
                received.append((journey.path, buffer))
            if place < len(journey.chain) - 1 and 0 <= outgoing < journey.pieces:
                sent.append(journey.buffer(outgoing))
                with self._noting_failure(), journey.path.open("rb") as file:
                    file.seek(outgoing * _PIECE_BYTES)
                    if file.readinto(sent[-1].numpy().data) != len(sent[-1]):
                        raise OSError(f"{journey.path} has become shorter")
                requests.append(comm.send(sent[-1], journey.chain[place + 1], _TAG))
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
    # The target may be the very file that was sent, to which its writer goes on appending.
    if target.is_file() and file_sha256(target) == file_sha256(received):
        return
    flush(received)
    received.replace(target)
