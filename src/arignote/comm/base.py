"""The abstract communicator interface: collectives and point-to-point messages between ranks.

It is implemented by `serial` (one worker, no MPI), `mpi`, `gloo`, and a threaded test version. All
methods are collective (every worker calls them, in the same order), except `send`, `receive`,
`wait` and `probe`. Use a communicator in one thread only; `split(0)` creates one for another
thread.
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
    """The rank, host and process ID of a worker or parameter server."""

    rank: int
    """The global rank of the process."""
    host: str
    pid: int
    kind: str = "worker"
    """`worker` or `server`."""

    def __str__(self) -> str:
        return f"{self.kind} {self.rank} (host {self.host}, pid {self.pid})"


@dataclass
class LinkRate:
    """The bandwidth between hosts, used to choose all-reduce algorithms and bucket sizes."""

    mbit: int = 0
    """In Mbit/s. If 0, vectors are split and summed the same way as on a single host."""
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
        """Switch to the bandwidth `stored` in a checkpoint, unless the user has set a bandwidth.

        Return whether the bandwidth changed.
        """
        # A different set of workers changes the floating-point rounding anyway, so a run that had
        # no stored bandwidth can keep the new one.
        if self.source == "set" or stored == self.mbit or not (stored or same_workers):
            return False
        self.mbit, self.source = stored, "stored"
        return True


class Request(Protocol):
    """A pending nonblocking send or receive."""

    peer: int
    """The other rank."""

    def done(self) -> bool:
        """Return whether the request is complete and its buffer is reusable, without blocking."""


class ScalarsRequest(Protocol):
    """A pending nonblocking all-reduce of scalars, to which this worker has contributed."""

    def done(self) -> bool:
        """Return whether the all-reduce is complete, without blocking."""

    def wait(self, what: str) -> npt.NDArray[np.float64]:
        """Wait for the all-reduce and return the elementwise sum. Call this only once.

        Raises:
            LostWorkerError: a worker did not contribute within `timeout_seconds`.
        """


class Carrier(Protocol):
    """A transport that delivers small messages (notes) in order without blocking the sender."""

    def send(self, ranks: Iterable[int], note: bytes) -> None:
        """Start sending a message to the given ranks."""

    def poll(self) -> list[int]:
        """Check for incoming messages, and return the ranks whose messages have begun to arrive."""

    def take(self, source: int) -> bytearray | None:
        """Return the next message from `source`, or None if it has not arrived yet."""

    def wait(self, source: int, what: str) -> None:
        """Block until the next message from `source` has arrived."""

    def flush(self, what: str) -> None:
        """Block until all outgoing messages have been sent."""


class Communicator(ABC):
    """Base class for collective and point-to-point communication within a group of workers."""

    rank: int
    """This worker's rank, 0 <= rank < size."""
    peers: tuple[Peer, ...]
    """All workers, by their rank in this communicator."""
    library: str
    """Name and version of the library that carries the messages."""
    uses_gloo: bool = False
    """Whether the library is PyTorch's Gloo, in which case MPI may not be available."""
    is_forwarded: bool = False
    """Whether the hosts reach each other only through the gate or the relay."""
    timeout_seconds: float
    """How long to wait for others before raising an error that names the missing workers."""
    seconds_for_files: ClassVar[float] = 0.0
    """Extra time added to the timeout in a run over ssh, where a worker may be fetching files."""
    timeout_name: str = "train.timeout_seconds"
    """Name of the setting for `timeout_seconds`, for error messages."""
    step_seconds: Callable[[], float] = staticmethod(lambda: 0.0)
    """Returns the duration of a training step, which scales the threshold for long-wait warnings.
    """
    long_wait_seconds: float = 0.0
    """If nonzero, overrides the time after which a wait triggers a warning."""
    long_wait_advice: str = ""
    """Advice that is appended to the warning about a long wait."""
    nap_seconds: float = 0.0
    """The minimum sleep between polls, for a thread that shares its core with computation."""
    yield_when_idle: bool = False
    """Whether waits sleep instead of spinning, to leave the CPU to a thread that is computing."""
    thread_multiple: bool = True
    """Whether several threads may call MPI at once (MPI_THREAD_MULTIPLE)."""
    can_knock: bool = False
    """Whether this communicator implements `knock`."""
    link_rate: LinkRate | None = None
    """The bandwidth between hosts, once `find_link_rate` has determined it."""

    @property
    def longest_wait_seconds(self) -> float:
        """The timeout in seconds, including the extra time allowed for fetching files."""
        return self.timeout_seconds + self.seconds_for_files

    def __deepcopy__(self, memo: object) -> Communicator:
        """Return `self`, so that a deep copy of a model uses the same communicator."""
        return self

    def still_waiting(self, what: str, begun: float, peers: Sequence[int] = ()) -> None:
        """Answer status queries and warn about long waits. Call this regularly while polling.

        Other workers send status queries to find out what this worker is waiting for. After a long
        wait, one of the waiting workers logs which workers are late.

        Args:
            begun: start of the wait, from `time.monotonic`.
            peers: the ranks that this worker is waiting for, or empty for all ranks.
        """
        return

    def has_lost(self, rank: int) -> bool:
        """Return whether a worker is known to have exited. Call this regularly while polling."""
        return False

    def abandon(self, operations: object) -> None:
        """Keep the buffers of abandoned operations alive, since the library may still use them."""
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
        """The sorted ranks of all workers on this host, including this worker."""
        host = self.peers[self.rank].host
        return [rank for rank, peer in enumerate(self.peers) if peer.host == host]

    @property
    def others(self) -> list[int]:
        """All other ranks, starting after this rank so that workers send in staggered order."""
        rank, size = self.rank, self.size
        return [(rank + step) % size for step in range(1, size)]

    @property
    def oversubscribed(self) -> bool:
        """Whether this host has fewer cores than ranks, so that busy waiting slows others down."""
        return len(self.neighbors) > (os.cpu_count() or 1)

    def buffer_for(self, vector: torch.Tensor) -> Any:
        """Convert a tensor to the buffer type that `send` and `receive` handle fastest."""
        return vector

    def carrier(self, tag: int) -> Carrier | None:
        """Return an optimized transport for small messages, or None if the backend has none."""
        return None

    @property
    def local_rank(self) -> int:
        """This worker's rank among the workers on its host."""
        return self.neighbors.index(self.rank)

    def allreduce_scalars(
        self, values: Sequence[float], what: str, call: str = ""
    ) -> npt.NDArray[np.float64]:
        """Sum `values` elementwise across all workers and return the result (blocking).

        Args:
            what: a description of the operation for error messages, such as "step 17".
            call: an ID of the operation that must match on all workers. Defaults to `what`.

        Raises:
            LostWorkerError: a worker did not contribute within `timeout_seconds`.
            UserError: the workers called different collectives (checked over MPI and gloo).
        """
        return self.iallreduce_scalars(values).wait(what)

    @abstractmethod
    def iallreduce_scalars(self, values: Sequence[float]) -> ScalarsRequest:
        """Start a nonblocking all-reduce that sums `values` across all workers.

        Several may be pending at once, with other collectives in between, as long as all workers
        start them and wait for them in the same order.
        """

    def synchronize(self, what: str, call: str = "") -> None:
        """Wait for all workers, and check that they made the same call; see `allreduce_scalars`."""
        self.allreduce_scalars([], what, call)

    def barrier(self, what: str) -> None:
        """Wait for all workers. Use this only to end a collective that they have all entered.

        This can be faster than `synchronize`, because it need not detect mismatched calls.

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
            LostWorkerError: see `allreduce_scalars`.
        """

    @abstractmethod
    def broadcast_(self, vector: torch.Tensor, what: str) -> None:
        """Broadcast rank 0's `vector` (contiguous, on the CPU) to all workers in place.

        Raises:
            LostWorkerError: see `allreduce_scalars`.
        """

    @abstractmethod
    def allgather_object(self, item: Any, what: str) -> list[Any]:
        """All-gather a JSON-serializable `item`, and return the items in rank order.

        Raises:
            LostWorkerError: see `allreduce_scalars`.
        """

    @abstractmethod
    def send(self, buffer: torch.Tensor, to: int, tag: int) -> Request:
        """Start sending a contiguous `buffer`, which must not change until the request is done.

        The buffer is on the CPU or, if the MPI library is CUDA-aware, on a GPU that has finished
        writing it. Between two workers, messages with the same tag arrive in the order they were
        sent. Tags are below 32768.
        """

    def knock(self, to: int, tag: int) -> Request:
        """Start an empty synchronous send, which completes only once the receiver matches it."""
        raise NotImplementedError

    @abstractmethod
    def receive(self, buffer: torch.Tensor, source: int, tag: int) -> Request:
        """Start receiving a message of exactly the size of `buffer`."""

    @abstractmethod
    def wait(self, requests: Sequence[Request], what: str) -> None:
        """Wait until all `requests` are done.

        Raises:
            LostWorkerError: a request took longer than `timeout_seconds`.
        """

    @abstractmethod
    def probe(self, tag: int) -> int | None:
        """Return the sender of a pending message with `tag`, or None if there is no message.

        This does not block, and no sender is starved. It may miss messages larger than 4 kB.
        """

    @abstractmethod
    def split(self, color: int) -> Communicator:
        """Create a new communicator for the workers that pass the same `color`, in rank order.

        The new communicator's messages never mix with this communicator's messages.
        """

    @abstractmethod
    def close(self) -> None:
        """Free the communicator, after the last collective call."""
