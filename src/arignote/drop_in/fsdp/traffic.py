"""Measure the cost of broadcasting FSDP weights between hosts, and suggest how to avoid it."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

from torch import Tensor

from arignote.base.internals import plain_parts
from arignote.drop_in.fsdp import hosts
from arignote.exchange.base import size_text
from arignote.rules.first_values import broadcast_differing_

_LEAST_PART = 0.5
"""Sending this fraction of a model counts as loading it. This value is not tuned."""


class Traffic:
    """Counts the weight traffic from the first host to the others since the last forward pass."""

    def __init__(self) -> None:
        self._bytes = 0
        self._seconds = 0.0
        self._has_reported = False

    def note(self, size: int, begun: float) -> None:
        """Record a transfer of `size` bytes that started at the `perf_counter` time `begun`."""
        self._bytes += size
        self._seconds += time.perf_counter() - begun

    def take_first_host(self, tensors: Sequence[Tensor], what: str) -> bool:
        """Broadcast the first host's shards where they differ, and return whether any did.

        All ranks must call this.
        """
        grid = hosts.grid()
        begun = time.perf_counter()
        parts = [part for tensor in tensors for part in plain_parts(tensor) if part.numel()]
        sent = broadcast_differing_(parts, grid.peers, what)
        self.note(sent * grid.host.size, begun)
        return sent > 0

    def report(self, parameters: Iterable[Tensor]) -> None:
        """Warn once if at least half of the model's size was broadcast before this forward pass."""
        if self._bytes and not self._has_reported:
            size = sum(parameter.numel() * parameter.element_size() for parameter in parameters)
            self._has_reported = self._bytes >= _LEAST_PART * size
            if self._has_reported:
                hosts.say(
                    f"the first host broadcast about {size_text(self._bytes)} of weights over the "
                    f"network, which took {self._seconds:,.1f} s. To avoid this, have every host "
                    "load the weights from its own disk (use a sharded checkpoint, or turn off "
                    "broadcast_from_rank0 and cpu_ram_efficient_loading), or initialize the model "
                    "with the same seed on all hosts."
                )

    def forget(self) -> None:
        """Reset the byte and time counters."""
        self._bytes = 0
        self._seconds = 0.0


traffic = Traffic()
