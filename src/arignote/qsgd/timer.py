"""Time how long the exchange holds up each backward pass."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median_low
from typing import Any

import torch
import torch.distributed as dist

from arignote.base import accelerator
from arignote.qsgd.choice import STEADY_PASSES, Timing
from arignote.recorder.phases import Clock, HostClock


class Timer:
    """On a GPU it records events, and only `agree` waits for them."""

    def __init__(self, group: Any, device: torch.device) -> None:
        self._group = group
        self._device = device
        self._clock: Clock = HostClock()
        if accelerator.is_gpu(device):
            self._clock = accelerator.DeviceClock(device)
        self._last_end: Any = None
        self._waits: list[tuple[Any, Any]] = []
        self._passes: deque[tuple[Any, list[tuple[Any, Any]]]] = deque(maxlen=STEADY_PASSES)
        """For each pass, the end of the one before it, and its waits."""

    @property
    def passes(self) -> int:
        """The number of passes that have been timed since `agree`."""
        return len(self._passes)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """The block holds up the pass."""
        begun = self._clock.now()
        yield
        self._waits.append((begun, self._clock.now()))

    def end_pass(self) -> None:
        """Close a pass. The first does not count: it compiles, and DDP has only one bucket."""
        if self._last_end is not None:
            self._passes.append((self._last_end, self._waits))
        self._last_end = self._waits[-1][1]
        self._waits = []

    def agree(self) -> Timing:
        """Return the timing of those passes, which is the same on all workers; collective."""
        waits = [sum(self._seconds(*one) for one in waits) for _, waits in self._passes]
        steps = [self._seconds(begun, waits[-1][1]) for begun, waits in self._passes]
        self._passes.clear()
        seconds = torch.tensor([waits, steps], dtype=torch.float32, device=self._device)
        # The others wait for the slowest worker of a pass, but it waits only for the link.
        dist.all_reduce(seconds, dist.ReduceOp.MIN, self._group)
        # The median ignores a pass that follows an evaluation or a checkpoint.
        return Timing(*map(median_low, seconds.tolist()))

    def _seconds(self, since: Any, until: Any) -> float:
        return self._clock.seconds(since, until, wait=True) or 0.0
