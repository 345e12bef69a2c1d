"""The interface for asynchronous parameter servers, and a shared-memory implementation.

    push_pull: the worker sends a payload; the rule's `server_update` updates the weights and
    overwrites the payload with the reply, which goes back to the worker.

`server_update` is elementwise and runs wherever the weights are. On one host without dedicated
servers, the weights are in shared memory, and each worker updates them itself
(`SharedParameterServer`). Otherwise they are on servers (`exchange.servers.remote`). The results
are bitwise identical.

Row 0 of a server holds the weights. A rule may keep its state in further rows of the same length.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch

from arignote.comm.base import Communicator
from arignote.comm.shared_memory import SharedRows
from arignote.exchange.base import cut
from arignote.exchange.vector_messages import Array

type Push = Callable[[slice], Array]
"""A function that returns the values to send for a slice of the vector."""
type Pull = Callable[[slice, Array], None]
"""A function that is called for consecutive slices of the vector, with an array of that length."""

WHAT = "the parameter server"
_BLOCK_ELEMENTS = 1 << 15
_REGION_ELEMENTS = 1 << 20


class ServerSide(Protocol):
    """The interface for the update that a training rule applies on the parameter server."""

    loops: Sequence[Any]
    """Compiled loops that `push_pull` uses, on workers and servers."""

    def state_rows(self, workers: int) -> int:
        """Return how many zero-initialized state vectors the server keeps besides the weights."""

    def server_update(
        self,
        payload: Array,
        weights: Array,
        state: Array,
        numbers: Sequence[float],
        staleness: int,
        round_trip: Callable[[], None] | None,
    ) -> None:
        """Update `weights` in place, and overwrite `payload` with the reply.

        Args:
            state: the same slice of the rule's further rows, (state_rows, len(weights)).
            numbers: scalars sent by the worker, such as step sizes.
            staleness: number of updates by other workers since this worker's last one.
            round_trip: encodes and decodes `payload` in place; None with a lossless codec.
        """


@dataclass(frozen=True)
class PushPull:
    """Statistics about one round trip to the parameter server."""

    staleness: int
    """Number of updates by other workers since this worker's last one."""
    wire_bytes: int = 0
    """Bytes sent and received by this worker."""
    server_load: float | None = None
    """The utilization of the busiest server, or None if the weights are in shared memory."""


class ParameterServer(ABC):
    """A worker's interface to one flat parameter vector on a parameter server."""

    @abstractmethod
    def push_pull(
        self,
        numbers: Sequence[float],
        push: Push,
        pull: Pull,
        what: str,
        fused: Pull | None = None,
    ) -> PushPull:
        """Send a payload, update the weights, and receive the reply.

        Args:
            push: returns the payload, which must not change before `pull`.
            pull: reads the reply from the array.
            fused: for weights in shared memory, does the work of `push`, `server_update` and
                `pull` in one pass over the weights, with a bitwise identical result.

        Raises:
            LostWorkerError: there was no reply within the communicator's deadline.
        """

    @abstractmethod
    def read(self, row: int = 0) -> torch.Tensor:
        """Return a copy of the weights (row 0) or a state vector. No worker may push meanwhile."""

    @abstractmethod
    def write(self, values: torch.Tensor, row: int = 0) -> None:
        """Overwrite the weights (row 0) or a state vector while no other worker is using it."""

    @abstractmethod
    def close(self) -> None:
        """Disconnect this worker."""


class SharedParameterServer(ParameterServer):
    """A parameter server that keeps zero-initialized weights in the shared memory of one host.

    All ranks must construct it together.

    There are no servers and no messages: a worker processes its own vector and the weights in one
    pass (`fused`), or in blocks that fit into the cache. It locks one region at a time, and each
    worker starts at a different region, so workers seldom wait for each other.
    """

    def __init__(
        self, comm: Communicator, elements: int, dtype: torch.dtype, rule: ServerSide
    ) -> None:
        self._rule = rule
        regions = list(enumerate(cut(elements, max(1, elements // _REGION_ELEMENTS))))
        first = comm.rank % len(regions)
        self._regions = regions[first:] + regions[:first]
        rows = 1 + rule.state_rows(comm.size)
        self._memory = SharedRows(comm, elements, dtype, rows=rows, locks=len(regions))
        self._state: Any = self._memory.rows[1:]
        self._weights = self._memory.row(0)
        self._updates = SharedRows(comm, 1, torch.int64, rows=1, locks=1)
        """Number of updates so far."""
        self._block = torch.empty(min(elements, _BLOCK_ELEMENTS), dtype=dtype, device="cpu").numpy()
        self._seen = 0

    def push_pull(
        self,
        numbers: Sequence[float],
        push: Push,
        pull: Pull,
        what: str,
        fused: Pull | None = None,
    ) -> PushPull:
        with self._updates.locks.held(0, WHAT):
            before = int(self._updates.row(0)[0])
            self._updates.row(0)[0] = before + 1
        staleness, self._seen = before - self._seen, before + 1
        weights = self._weights.numpy()
        for number, region in self._regions:
            with self._memory.locks.held(number, WHAT):
                if fused is not None:
                    fused(region, weights[region])
                    continue
                for start in range(region.start, region.stop, _BLOCK_ELEMENTS):
                    place = slice(start, min(start + _BLOCK_ELEMENTS, region.stop))
                    block = self._block[: place.stop - place.start]
                    block[:] = push(place)
                    state = self._state[:, place]
                    self._rule.server_update(block, weights[place], state, numbers, staleness, None)
                    pull(place, block)
        return PushPull(staleness)

    def read(self, row: int = 0) -> torch.Tensor:
        return self._memory.row(row).clone()

    def write(self, values: torch.Tensor, row: int = 0) -> None:
        self._memory.row(row).copy_(values)

    def close(self) -> None:
        self._memory.close()
        self._updates.close()
