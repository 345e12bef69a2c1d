"""Overlap gradient reductions with the backward pass, in the same order on all workers.

Why these collectives cannot race or deadlock:

- They all start inside DDP's call of the hook, never in a callback or a background thread. Their
  order depends only on the bucket sizes, not on which messages have arrived. So they interleave
  with the collectives of SyncBatchNorm, the script and DDP exactly as DDP's all-reduces would.
- The point-to-point messages of `over_gloo.py` start at the same places, and each pair of workers
  matches them in that order. Their background thread only waits.
- A reduction whose message has arrived is decoded early to free its memory, but only if it needs no
  further collective. The workers therefore need not agree on this, and backward never waits for it.
- The last call of the hook finishes all reductions. A worker under `join()` makes the same calls
  without a backward pass. In both cases, DDP's all-reduce of the unused parameters comes next.
- With NCCL between the hosts, all collectives use the wrapper's communicator, so there is no second
  communicator to order. Per-host groups exist only if NCCL is not used between hosts. Their
  collectives finish on the GPU before the backward pass continues.
"""

from __future__ import annotations

from collections import deque
from functools import cache
from typing import Any, NamedTuple

import torch

from arignote.base import accelerator
from arignote.base.accelerator import SideStream
from arignote.drop_in.qsgd.route import Pause, Route, Sum

_LAG = 1
"""A reduction sends its second message once this many later reductions have started. With gloo, it
must then wait for its first message, which has usually arrived, while the later reduction keeps the
network busy. A longer lag would leave more messages for the end of backward, where no computation
hides them.
"""


class _Paused(NamedTuple):
    """An in-flight gradient reduction, with the `Work` handle of its pending message."""

    sum: Sum
    stream: SideStream
    pause: Pause
    work: Any


class Pipeline:
    """Schedules in-flight gradient reductions. On a GPU, they block only a side stream."""

    def __init__(self, route: Route) -> None:
        self._has_host_group = route.host_group is not None
        self._stream_of = cache(SideStream)
        self._used_streams: set[SideStream] = set()
        self._sending: deque[_Paused] = deque()
        """The reductions that still have to send another message between hosts."""
        self._arriving: deque[_Paused] = deque()
        """The reductions whose last message between hosts is in flight."""

    def begin(self, summation: Sum, device: torch.device) -> None:
        """Start a reduction of gradients that are computed on the current stream."""
        stream = self._stream_of(device)
        self._used_streams.add(stream)
        stream.follow()
        self._advance(summation, stream)
        if self._has_host_group:
            stream.join()
        # Resuming starts a collective, so decide by a count that is the same on all workers.
        # Deciding by arrivals could make two workers start two collectives in opposite orders.
        if len(self._sending) > _LAG:
            self._resume_first(self._sending)
        # Decode last, so that the next message is already in flight. During CUDA graph capture,
        # nothing arrives, and polling would be an error.
        if not accelerator.is_capturing(device):
            while self._arriving and _can_end_early(self._arriving[0]):
                self._resume_first(self._arriving)

    def finish(self) -> None:
        """Finish all reductions, and make the current stream wait for them."""
        # A sum moves from the first queue to the second, and never back.
        for queue in (self._sending, self._arriving):
            while queue:
                self._resume_first(queue)
        while self._used_streams:
            self._used_streams.pop().join()

    def _resume_first(self, queue: deque[_Paused]) -> None:
        paused = queue.popleft()
        self._advance(paused.sum, paused.stream)

    def _advance(self, summation: Sum, stream: SideStream) -> None:
        """Run a reduction until it has started its next message between hosts, or has finished."""
        with stream.inside():
            pause, work = next(summation, (None, None))
        if pause is not None:
            queue = self._sending if pause is Pause.WILL_SEND_AGAIN else self._arriving
            queue.append(_Paused(summation, stream, pause, work))


def _can_end_early(paused: _Paused) -> bool:
    return paused.pause is Pause.WILL_END_ALONE and bool(paused.work.is_completed())
