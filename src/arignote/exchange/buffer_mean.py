"""Average a model's buffers over the workers, and leave equal values bitwise unchanged.

    x <- sum_i w_i x_i / n      where the x_i differ
    x <- x                      where they are equal on all workers

A buffer may be a batch-norm statistic, a causal mask with -inf, or a growing table, and there is no
way to tell in advance. The workers therefore compare a checksum of the buffers that have been equal
so far, and only exchange the buffers that are known to differ.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import xxhash

from arignote.base.checksums import checksum_of
from arignote.base.lazy import torch
from arignote.base.log import logger
from arignote.comm.base import Communicator
from arignote.replica.constants import local_checksum

type Buffers = "Mapping[str, torch.Tensor]"
_SMALL = 1 << 16
_MIXER = 0x61C8864680B583EB
"""An odd multiplier for hashing, so that every input bit affects the upper bits of the product."""


def all_equal(total: float, squares: float, workers: int) -> bool:
    """Return whether the workers' integers are all equal, given their sum and sum of squares.

    The integers must be below 2**20, so that the floating-point sums are exact.
    """
    return squares * workers == total**2


class BufferMean:
    """Averages the buffers of one model over the workers of `comm`.

    Args:
        sum_on_device_: see `Exchange`. If given, GPU buffers stay on the GPU, and small buffers are
            always exchanged, because comparing them first would need a device sync.
    """

    def __init__(
        self, comm: Communicator, sum_on_device_: Callable[[torch.Tensor, str], None] | None = None
    ) -> None:
        self._comm, self._sum_on_device_ = comm, sum_on_device_
        self._differing: set[str] = set()
        """The buffers that have differed between the workers at least once."""
        self._local: set[str] = set()
        """The buffers that have had different shapes, or that some workers did not have."""
        self._on_device: dict[str, tuple[int, int]] = {}
        """For each constant GPU buffer, its on-device checksum and its portable host checksum."""

    def checksum(self, buffers: Buffers) -> int:
        """Return a 20-bit checksum of the buffers. If it differs between workers, call `survey`."""
        described = repr(sorted(self._describe(buffers).items())) if buffers else ""
        return xxhash.xxh3_64_intdigest(described.encode()) % (1 << 20)

    def _describe(self, buffers: Buffers) -> dict[str, list[object]]:
        return {
            name: [*buffer.shape, str(buffer.dtype), self._contents(name, buffer)]
            for name, buffer in buffers.items()
        }

    def _contents(self, name: str, buffer: torch.Tensor) -> int:
        if self._sum_on_device_ is not None and not buffer.is_cpu and buffer.numel() <= _SMALL:
            self._differing.add(name)
        if name in self._differing:
            return 0
        if buffer.is_cpu:
            return checksum_of([buffer])
        # A checksum on the device is much faster than a copy to the host.
        local = local_checksum(buffer)
        if name not in self._on_device or self._on_device[name][0] != local:
            self._on_device[name] = local, checksum_of([buffer])
        return self._on_device[name][1]

    def survey(self, buffers: Buffers, what: str) -> set[str]:
        """Compare the buffers across workers, and return the names that cannot be averaged.

        This also records which buffers differ in their values. All ranks must call this.
        """
        everyone = self._comm.allgather_object(self._describe(buffers), what)
        unfit = set()
        for name in sorted({name for described in everyone for name in described}):
            found = [described.get(name, [None, None]) for described in everyone]
            if any(one[:-1] != found[0][:-1] for one in found):
                unfit.add(name)
            elif any(one != found[0] for one in found):
                self._differing.add(name)
                self._on_device.pop(name, None)
        if unfit - self._local and self._comm.peers[self._comm.rank].rank == 0:
            logger.warning(
                f"the buffer {min(unfit - self._local)} has a different shape or dtype on "
                "different workers, so it is not synchronized. If it is a cache or a constant, "
                "register it with persistent=False."
            )
        self._local |= unfit
        return unfit

    def average(
        self, buffers: Buffers, what: str, *, weight: float | None = None, agreed: bool = False
    ) -> None:
        """Average the buffers across workers in place. All ranks must call this.

        Args:
            weight: this worker's weight, normalized to a mean of 1 across workers. None means 1.
            agreed: the caller has just found that `checksum` is equal on all workers.
        """
        unfit = set() if agreed else self.survey(buffers, what)
        chosen = [
            torch.view_as_real(buffer.data) if buffer.is_complex() else buffer.data
            for name, buffer in buffers.items()
            if name in self._differing and name not in unfit and buffer.numel()
        ]
        if not chosen:
            return
        home = next((buffer.device for buffer in chosen if not buffer.is_cpu), chosen[0].device)
        own = torch.cat([buffer.flatten().to(home) for buffer in chosen]).double()
        joined = self._mean(own if self._sum_on_device_ else own.cpu(), weight, what)
        means = torch.split(joined.to(home, non_blocking=True), [one.numel() for one in chosen])
        for buffer, mean in zip(chosen, means, strict=True):
            buffer.copy_(mean.view(buffer.shape))

    def _mean(self, own: torch.Tensor, weight: float | None, what: str) -> torch.Tensor:
        # A 40-bit hash is sent with each value, and its sum is exact. If that sum is n times the
        # hash of this worker's value, all workers have that value.
        bits = own.view(torch.int64)
        hashes = ((bits ^ bits >> 32) * _MIXER >> 24).double()
        # A worker with weight 0 contributes nothing, not even a NaN.
        weighted = own if weight is None else own * weight if weight else torch.zeros_like(own)
        sums = torch.stack([weighted, hashes])
        sum_ = self._comm.allreduce_ if sums.is_cpu else self._sum_on_device_
        assert sum_ is not None
        sum_(sums.view(-1), what)
        workers = self._comm.size
        return torch.where(sums[1] == hashes * workers, own, sums[0] / workers)
