"""A no-op communicator for single-process runs, which does not need MPI."""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from arignote.comm.base import Communicator, Peer, Request, ScalarsRequest


@dataclass
class _Scalars:
    """A completed all-reduce."""

    values: npt.NDArray[np.float64]

    def done(self) -> bool:
        return True

    def wait(self, what: str) -> npt.NDArray[np.float64]:
        return self.values


class SerialCommunicator(Communicator):
    """A communicator of size 1."""

    def __init__(self) -> None:
        self.rank = 0
        self.peers = (Peer(0, platform.node(), os.getpid()),)
        self.library = "none (one worker)"
        self.timeout_seconds = 0.0

    def iallreduce_scalars(self, values: Sequence[float]) -> ScalarsRequest:
        return _Scalars(np.array(values, dtype=np.float64))

    def allreduce_(self, vector: torch.Tensor, what: str) -> None:
        """Do nothing, because the sum over a single worker is `vector` itself."""

    def broadcast_(self, vector: torch.Tensor, what: str) -> None:
        """Do nothing, because this worker is rank 0."""

    def allgather_object(self, item: Any, what: str) -> list[Any]:
        return [item]

    def send(self, buffer: torch.Tensor, to: int, tag: int) -> Request:
        raise ValueError(f"a single worker cannot send to worker {to}")

    def receive(self, buffer: torch.Tensor, source: int, tag: int) -> Request:
        raise ValueError(f"a single worker cannot receive from worker {source}")

    def wait(self, requests: Sequence[Request], what: str) -> None:
        """Return immediately, because a single worker has no pending requests."""

    def probe(self, tag: int) -> int | None:
        """Return None, because a single worker never receives messages."""
        return None

    def split(self, color: int) -> Communicator:
        return SerialCommunicator()

    def close(self) -> None:
        """Do nothing, because this communicator holds no resources."""
