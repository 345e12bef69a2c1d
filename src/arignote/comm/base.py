"""The interface of a communicator, which connects all ranks of a run.

Implementations: `serial` (one worker, no MPI), `mpi`, `gloo`, and threads in the tests. All methods
are collective (every worker calls them, in the same order), except `send`, `receive`, `wait` and
`probe`. Use a communicator in one thread only; `split(0)` creates one for another thread.
"""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt
    import torch


@dataclass(frozen=True)
class Peer:
    """One process of the run."""

    rank: int
    """Its rank in the whole run."""
    host: str
    pid: int
    kind: str = "worker"
    """`worker` or `server`."""

    def __str__(self) -> str:
        return f"{self.kind} {self.rank} (host {self.host}, pid {self.pid})"


@dataclass
class LinkRate:
    """The rate that the ways of an exchange follow."""

    mbit: int = 0
    """In Mbit/s; with 0, vectors are cut and summed as on one host."""
    source: Literal["", "measured", "set", "stored"] = ""

    def __str__(self) -> str:
        if not self.mbit:
            return (
                "summing in rank order, as at the start of the run (set launch.link_mbit to the "
                "network bandwidth for faster communication)"
            )
        rate = f"{self.mbit / 1000:g} Gbit/s" if self.mbit >= 1000 else f"{self.mbit} Mbit/s"
        how = {"measured": "measured and rounded", "stored": "as at the start of the run"}
        return f"link {rate} ({how.get(self.source, 'as set')})"

    def resume(self, stored: int, *, same_workers: bool) -> bool:
        """Take the rate of a checkpoint, unless the user has set one; return whether it changed."""
        # With other workers the rounding changes anyway, so a run without a rate may get one.
        if self.source == "set" or stored == self.mbit or not (stored or same_workers):
            return False
        self.mbit, self.source = stored, "stored"
        return True


class Request(Protocol):
    """A pending nonblocking send or receive."""

    peer: int
    """The other rank."""

    def done(self) -> bool:
        """Whether it is complete, so that its buffer may be used again; does not wait."""


class ScalarsRequest(Protocol):
    """A pending nonblocking all-reduce of scalars, to which this worker has contributed."""

    def done(self) -> bool:
        """Whether all workers have contributed; does not wait."""

    def wait(self, what: str) -> npt.NDArray[np.float64]:
        """The elementwise sum of all workers' values, once each has contributed; call it once.

        Raises:
            LostWorkerError: a worker did not contribute within `timeout_seconds`.
        """


class Carrier(Protocol):
    """Sends the bytes of notes (`notes.py`) in their order, and never waits for a receiver."""

    def send(self, ranks: Iterable[int], note: bytes) -> None:
        """Begin to send a note to these workers."""

    def poll(self) -> list[int]:
        """Let notes arrive; return the workers from which one has at least begun to."""

    def take(self, source: int) -> bytearray | None:
        """Return the next note of a worker, if it is there; see `Notes.take`."""

    def wait(self, source: int, what: str) -> None:
        """Wait until the next note of a worker is there."""

    def flush(self, what: str) -> None:
        """Wait until all notes have left."""


class Communicator(ABC):
    """Connects this worker to all workers of the run."""

    rank: int
    """This worker's rank, 0 <= rank < size."""
    peers: tuple[Peer, ...]
    """All workers, by their rank in this communicator."""
    library: str
    """Name and version of the library that carries the messages."""
    uses_gloo: bool = False
    """Whether that is torch's gloo, so that there may be no MPI."""
    is_forwarded: bool = False
    """Whether the hosts only reach each other through the master port."""
    timeout_seconds: float
    """How long to wait for others before raising an error that names the missing workers."""
    seconds_for_files: ClassVar[float] = 0.0
    """In a run over ssh, a wait may take this much longer, since a worker may be fetching files."""
    timeout_name: str = "train.timeout_seconds"
    """Name of the setting for `timeout_seconds`, for error messages."""
    step_seconds: Callable[[], float] = staticmethod(lambda: 0.0)
    """Returns the duration of a step; a wait of many steps is reported as long."""
    long_wait_seconds: float = 0.0
    """If it is not 0, a wait is reported as long after this time, instead of the usual one."""
    long_wait_advice: str = ""
    """What follows the report of a long wait."""
    nap_seconds: float = 0.0
    """The least pause between two polls, for a thread that shares its core with a computation."""
    yield_when_idle: bool = False
    """Whether waits yield the core immediately, for a thread that runs beside a computing one."""
    thread_multiple: bool = True
    """Whether several threads may call MPI at once (MPI_THREAD_MULTIPLE)."""
    can_knock: bool = False
    """Whether it has `knock`."""
    link_rate: LinkRate | None = None
    """The rate between the hosts, once `find_link_rate` has found it."""

    @property
    def longest_wait_seconds(self) -> float:
        """The timeout, with the time that is allowed for files."""
        return self.timeout_seconds + self.seconds_for_files

    def __deepcopy__(self, memo: object) -> Communicator:
        """Return itself, so that a copied module uses the same communicator."""
        return self

    def still_waiting(self, what: str, begun: float, peers: Sequence[int] = ()) -> None:
        """Call this regularly in a loop that waits for other workers.

        It answers other workers that ask what this one is waiting for. After a long wait, one of
        the waiting workers logs which workers are late.

        Args:
            begun: start of the wait, from `time.monotonic`.
            peers: the workers that this one waits for; empty means all.
        """
        return

    def abandon(self, operations: object) -> None:
        """Keep the memory of operations that nobody waits for anymore, if the process goes on."""
        return

    @property
    def size(self) -> int:
        """Number of workers."""
        return len(self.peers)

    @property
    def host_count(self) -> int:
        """The number of hosts that the workers are on."""
        return len({peer.host for peer in self.peers})

    @property
    def neighbors(self) -> list[int]:
        """The ranks on this worker's host, in order, including its own."""
        host = self.peers[self.rank].host
        return [rank for rank, peer in enumerate(self.peers) if peer.host == host]

    @property
    def others(self) -> list[int]:
        """The other ranks, starting at the next one, so that not all send to the same first."""
        rank, size = self.rank, self.size
        return [(rank + step) % size for step in range(1, size)]

    @property
    def oversubscribed(self) -> bool:
        """Whether this host has fewer cores than ranks, so that busy waiting slows others down."""
        return len(self.neighbors) > (os.cpu_count() or 1)

    def buffer_for(self, vector: torch.Tensor) -> Any:
        """Return the form of a vector that `send` and `receive` take most cheaply."""
        return vector

    def carrier(self, tag: int) -> Carrier | None:
        """Return a way for notes that is cheaper than `send` and `receive`, if there is one."""
        return None

    @property
    def local_rank(self) -> int:
        """This worker's rank among the workers on its host."""
        return self.neighbors.index(self.rank)

    def allreduce_scalars(
        self, values: Sequence[float], what: str, call: str = ""
    ) -> npt.NDArray[np.float64]:
        """The elementwise sum of all workers' `values`, shape (len(values),); waits for all.

        Args:
            what: names the operation ("step 17") in errors.
            call: identifies the operation, so it must be equal on all workers; default: `what`.

        Raises:
            LostWorkerError: a worker did not contribute within `timeout_seconds`.
            UserError: the workers called different collectives (checked over MPI and gloo).
        """
        return self.iallreduce_scalars(values).wait(what)

    @abstractmethod
    def iallreduce_scalars(self, values: Sequence[float]) -> ScalarsRequest:
        """Contribute `values` to a sum without waiting for the others.

        Several may be pending at once, with other collectives in between, as long as all workers
        start them and wait for them in the same order.
        """

    def synchronize(self, what: str, call: str = "") -> None:
        """Wait for all workers, and check that they made the same call; see `allreduce_scalars`."""
        self.allreduce_scalars([], what, call)

    def barrier(self, what: str) -> None:
        """Wait for all workers, at the end of a collective that all are known to have begun.

        It may be faster than `synchronize`, because it need not notice another call.

        Raises:
            LostWorkerError: a worker did not arrive within `timeout_seconds`.
        """
        self.synchronize(what)

    @abstractmethod
    def allreduce_(self, vector: torch.Tensor, what: str) -> None:
        """Replace `vector` (1-D, contiguous) by the sum of all workers' vectors.

        The vector is on the CPU or, if the MPI library is CUDA-aware, on a GPU. Call this right
        after `synchronize`, which detects missing workers.

        Raises:
            LostWorkerError: as `allreduce_scalars`.
        """

    @abstractmethod
    def broadcast_(self, vector: torch.Tensor, what: str) -> None:
        """Replace `vector` (contiguous, CPU) by rank 0's.

        Raises:
            LostWorkerError: as `allreduce_scalars`.
        """

    @abstractmethod
    def allgather_object(self, item: Any, what: str) -> list[Any]:
        """Every worker's `item` (any JSON value), in the order of ranks, on every worker.

        Raises:
            LostWorkerError: as `allreduce_scalars`.
        """

    @abstractmethod
    def send(self, buffer: torch.Tensor, to: int, tag: int) -> Request:
        """Start to send `buffer` (contiguous); do not change it until the request is done.

        It is on the CPU or, if the MPI library is CUDA-aware, on a GPU that has finished with it.
        Between two workers, messages with the same tag arrive in the order they were sent.
        Tags are below 32768.
        """

    def knock(self, to: int, tag: int) -> Request:
        """Send an empty message, which is only done once the receiver's MPI has matched it."""
        raise NotImplementedError

    @abstractmethod
    def receive(self, buffer: torch.Tensor, source: int, tag: int) -> Request:
        """Start to receive a message that has exactly the size of `buffer`."""

    @abstractmethod
    def wait(self, requests: Sequence[Request], what: str) -> None:
        """Wait until all `requests` are done.

        Raises:
            LostWorkerError: a request took longer than `timeout_seconds`; names the worker.
        """

    @abstractmethod
    def probe(self, tag: int) -> int | None:
        """The source of a message with `tag` that is ready to be received; None if there is none.

        Does not wait. If several sources have sent one, no source is passed over forever. It
        need not find a message of more than 4 kB.
        """

    @abstractmethod
    def split(self, color: int) -> Communicator:
        """A new communicator for all workers that pass the same `color`, in the same order.

        Its messages are separate from those of this communicator.
        """

    @abstractmethod
    def close(self) -> None:
        """Free the communicator, after the last collective call."""
