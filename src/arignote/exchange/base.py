"""Base classes of routes (all-reduce algorithms) and codecs (compressors).

One round, for a vector x of n elements and weights w_i (their mean over the p workers is 1):

    x <- (w_0 x_0 + w_1 x_1 + ... + w_{p-1} x_{p-1}) * (1/p)

The routes shm and asa round after each product and each sum, in this order, so their results are
bitwise identical no matter how the vector is split. hier first sums within each host, ring starts
each slice at another worker, and MPI and NCCL choose their own order; with two workers, the order
does not matter.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import pairwise
from typing import Any, ClassVar

from arignote.base.devices import ACCELERATOR, EXAMPLE, is_accelerator
from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.comm.base import Communicator, LinkRate
from arignote.comm.shared_memory import CommonVector
from arignote.config.spec import Options

ALIGN = 1024
"""Slices start at multiples of this, so that no two workers write to the same cache line."""


def host_zeros(*shape: int) -> torch.Tensor:
    """Return a float32 CPU tensor of zeros, regardless of PyTorch's default dtype and device."""
    return torch.zeros(shape, dtype=torch.float32, device="cpu")


@dataclass
class State:
    """A codec's state for one vector on one worker, such as error feedback, kept between steps."""

    worker: torch.Tensor = field(default_factory=lambda: host_zeros(0, 0))
    """State for encoding this worker's values, of shape (worker_rows, elements encoded)."""
    owner: torch.Tensor = field(default_factory=lambda: host_zeros(0, 0))
    """State for encoding the mean of this worker's slice, of shape (owner_rows, slice length)."""
    rounds: int = 0
    """The number of rounds so far, which seeds stochastic rounding."""


class Codec(ABC):
    """Base class for compression formats that encode a vector for sending over the network.

    Each worker owns one slice. The others encode their values for the owner, which decodes and
    averages them and encodes the mean for all workers. So most codecs only define `encode` and
    `decode`.

    Values are float32, on the CPU (but see `on_devices`), 1-D and contiguous. `wire` is the message
    buffer, a uint8 tensor: its size depends only on the number of elements, its contents only on
    the arguments of `encode`.
    """

    name: ClassVar[str]
    options_type: ClassVar[type[Options]] = Options
    lossless: ClassVar[bool] = False
    """Whether values arrive unchanged; routes then send the vector's own memory."""
    carries_weights: ClassVar[bool] = False
    """Whether the codec is accurate enough for parameters, and not only for gradients."""
    block: ClassVar[int] = 1
    """The number of elements encoded together. Vectors are only split at multiples of it."""
    chunk: ClassVar[int] = 1 << 16
    """Elements per message, a multiple of `block`. Use more for a high compression ratio."""
    worker_rows: int = 0
    """The number of state vectors, such as error feedback, for encoding a worker's values."""
    owner_rows: int = 0
    """The number of state vectors for encoding the mean of a worker's slice."""

    def __init__(self, options: Options | None = None) -> None:
        self.options = self.options_type() if options is None else options

    @property
    def on_devices(self) -> bool:
        """Whether the codec is stateless and can encode tensors directly on a GPU."""
        return self.lossless or self.name in ("fp16", "bf16")

    def __str__(self) -> str:
        """Return the codec's name, followed by any options that differ from their defaults."""
        given = self.options.model_dump(exclude_defaults=True).items()
        texts = [f"{k}={v:g}" if isinstance(v, float) else f"{k}={v!s}" for k, v in given]
        return ",".join([self.name, *texts])

    def check(self, elements: int) -> None:  # noqa: B027 (most codecs fit any size)
        """Raise a UserError if the codec's options are invalid for a vector of this length."""

    @abstractmethod
    def wire_bytes(self, elements: int) -> int:
        """Return the size in bytes of one worker's encoded message for `elements` values."""

    def mean_wire_bytes(self, elements: int, workers: int) -> int:
        """Return the size in bytes of the encoded mean over `workers` workers."""
        return self.wire_bytes(elements)

    @abstractmethod
    def encode(
        self, values: torch.Tensor, wire: torch.Tensor, state: torch.Tensor, seed: int
    ) -> None:
        """Encode `values` into the byte buffer `wire`, without modifying `values`.

        Args:
            state: shape (worker_rows, elements), or (owner_rows, elements) if `values` is a mean.
                It starts as zeros and persists between rounds.
            seed: for stochastic rounding. It differs for every slice, worker and round.
        """

    @abstractmethod
    def decode(self, wire: torch.Tensor, values: torch.Tensor) -> None:
        """Decode `wire`, as written by `encode`, into `values`."""

    def warm_up(self, elements: int, workers: int) -> None:
        """Encode and decode zeros, so that all kernels are compiled before the first round.

        Compiling may take seconds, during which the other workers would wait.
        """
        values = host_zeros(elements)
        for rows, size in (
            (self.worker_rows, self.wire_bytes(elements)),
            (self.owner_rows, self.mean_wire_bytes(elements, workers)),
        ):
            wire = torch.zeros(size, dtype=torch.uint8, device="cpu")
            self.encode(values, wire, host_zeros(rows, elements), 0)
            self.decode(wire, values)


class BlockCodec(Codec):
    """A codec with one float32 scale per block of elements.

    The message holds the scales, then `bits` bits per element, then zeros up to a multiple of four
    bytes.
    """

    bits: ClassVar[int]

    def wire_bytes(self, elements: int) -> int:
        """Return the encoded size in bytes: one float32 per block plus `bits` bits per element."""
        return 4 * (-(-elements // self.block) + -(-elements * self.bits // 32))

    def parts(self, wire: torch.Tensor, elements: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Split the encoded buffer `wire` into views of the per-block scales and the data bytes.

        (The compiled kernels compute these views themselves, which is much faster.)
        """
        border = 4 * -(-elements // self.block)
        end = border + -(-elements * self.bits // 8)
        return wire[:border].view(torch.float32), wire[border:end]


class Route(ABC):
    """Base class for all-reduce algorithms, which Arignote calls routes.

    Raises:
        UserError: the route does not work for these workers; the message names one that does.
    """

    name: ClassVar[str]
    codecs: ClassVar[tuple[str, ...]] = ("fp32",)
    """Names of the supported codecs; `*` means any."""
    why_not: ClassVar[str] = ""
    """Why the other codecs are not supported."""
    shards: ClassVar[bool] = False
    """Whether it offers `own_slice`, `reduce_scatter_` and `all_gather_`."""
    devices: tuple[str, ...] = ("cpu",)
    """Device types whose memory it can read; other vectors are copied through host memory."""
    device_reason: str = "it sums in host memory"
    """Why it can or cannot read the memory of an accelerator."""
    needs_sync: ClassVar[bool] = True
    """Whether `Exchange` must synchronize all workers before each all-reduce."""
    splittable: bool = False
    """Whether exchanging a vector in parts is bitwise identical (with a lossless codec)."""
    between_hosts: ClassVar[str] = ""
    """The route to suggest for multiple hosts, if this route only works within one host."""
    follows_link: ClassVar[bool] = False
    """Whether the bandwidth selects between algorithms that round the mean differently."""
    is_queued: ClassVar[bool] = False
    """Whether its operations are only queued on the device, so that the host does not wait."""
    shares_memory: ClassVar[bool] = False
    """Whether `spread` reaches the other workers of this host."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.link = LinkRate()
        self.check_hosts(comm.host_count)

    @classmethod
    def check_hosts(cls, hosts: int) -> None:
        """Raise a UserError if the route does not work on this number of hosts."""
        if hosts > 1 and cls.between_hosts:
            raise UserError(
                f"the route {cls.name} only works within a single host, but the workers are on "
                f"{hosts} hosts. Use {cls.between_hosts} instead."
            )

    @classmethod
    def check_placement(cls, *, devices: Sequence[str], hosts: int) -> None:
        """Raise a UserError if the route does not work on these devices and hosts.

        The launcher calls this before it starts any process.
        """
        cls.check_hosts(hosts)
        on_gpus = bool(devices) and all(is_accelerator(device) for device in devices)
        if cls.devices == (ACCELERATOR,) and not on_gpus:
            raise UserError(
                f"the route {cls.name} requires a GPU for every worker (--devices {EXAMPLE}). On "
                f"CPUs, use {'asa' if hosts > 1 else 'shm'}:fp32 instead."
            )

    def reads(self, vector: torch.Tensor, codec: Codec) -> bool:
        """Return whether this route can use `vector` with `codec` without copying it to the CPU."""
        # Check `is_cpu` first, because `vector.device` is slow compared with a small all-reduce.
        return ("cpu" if vector.is_cpu else vector.device.type) in self.devices

    def connect(self, device: torch.device) -> None:  # noqa: B027 (most routes need nothing)
        """Set up the route for `device`, so that errors appear early. All ranks must call this.

        Raises:
            UserError: on all workers, if the route does not support their devices.
        """

    def allocate(self, elements: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Allocate a zeroed vector of shape (elements,) that this route will exchange.

        All ranks must allocate the same vectors in the same order.
        """
        return torch.zeros(elements, dtype=dtype, device=device)

    def make_common(self, vector: torch.Tensor) -> CommonVector | None:
        """Replace the workers' identical copies of a vector with one copy in shared memory.

        All ranks must call this. `all_gather_` is then only a barrier. Return None if the route
        does not support this.
        """
        return None

    def rows(self, vector: torch.Tensor) -> Any:
        """Return all workers' copies of an allocated vector as an array, or None if unsupported."""
        return None

    def spread(self, part: torch.Tensor) -> None:
        """Copy part of a vector to the other workers on this host, if the route shares memory."""
        return

    @abstractmethod
    def mean_(self, vector: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        """Replace `vector` (1-D, contiguous, float32 or float64) by its mean over all workers.

        Returns:
            The number of bytes that this worker sent.

        Raises:
            LostWorkerError: a worker did not respond in time.
        """

    def new_state(self, elements: int, codec: Codec) -> State:
        """Return the initial state of `codec` for a vector of length `elements`."""
        return State()

    def own_slice(self, elements: int) -> slice:
        """Return the slice of a vector that this worker owns after `reduce_scatter_`."""
        return cut(elements, self.comm.size, ALIGN)[self.comm.rank]

    def reduce_scatter_(self, vector: torch.Tensor, what: str) -> int:
        """Reduce-scatter `vector` in place. Only this worker's slice holds the mean afterward."""
        raise NotImplementedError

    def all_gather_(self, vector: torch.Tensor, what: str) -> int:
        """Copy every worker's slice of `vector` to all workers."""
        raise NotImplementedError

    def require_gpus(self, problem: str) -> None:
        """Check that every worker has a usable GPU. All ranks must call this.

        Args:
            problem: why this worker has no usable GPU, or an empty string if it has one.

        Raises:
            UserError: on all workers, if any of them has a problem.
        """
        problems = self.comm.allgather_object(problem, f"the start of {self.name}")
        for peer, text in zip(self.comm.peers, problems, strict=True):
            if text:
                raise UserError(
                    f"the route {self.name} requires a GPU for every worker, but {peer} does not "
                    f"have one ({text}). On CPUs, use "
                    f"{'asa' if self.comm.host_count > 1 else 'shm'}:fp32 instead."
                )

    def for_thread(self, comm: Communicator) -> Route:
        """Return a copy of this route for another thread, using that thread's communicator."""
        return type(self)(comm)

    def close(self) -> None:  # noqa: B027 (most routes hold nothing)
        """Release the route's resources after the last all-reduce."""


def size_text(size_bytes: int) -> str:
    """Format a number of bytes as kB or MB."""
    return f"{size_bytes / 1e6:,.1f} MB" if size_bytes >= 1e6 else f"{size_bytes / 1e3:.1f} kB"


def weight_of(samples: float, total: float, squares: float, workers: int) -> float | None:
    """Return a worker's sample count relative to the average, or None if all counts are equal.

    Args:
        total, squares: the sums of all workers' samples and of their squares.
    """
    return None if squares * workers == total**2 else samples * workers / total


@cache
def cut(elements: int, parts: int, block: int = 1) -> tuple[slice, ...]:
    """Split `range(elements)` into `parts` similar-sized slices aligned to multiples of `block`."""
    blocks = -(-elements // block)
    borders = [min(elements, part * blocks // parts * block) for part in range(parts + 1)]
    return tuple(slice(a, b) for a, b in pairwise(borders))
