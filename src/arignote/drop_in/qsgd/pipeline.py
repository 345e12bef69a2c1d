"""Overlap gradient reductions with the backward pass, in the same order on all workers.

Why these collectives cannot race or deadlock:

- All of them start within DDP's call of the hook, and none in a callback or a thread of ours. Their
  order follows from the sizes of the buckets alone, and never from what has arrived. So they lie
  between SyncBatchNorm's, the script's and DDP's own just as DDP's all-reduces would.
- The single messages of `over_gloo.py` start in the same places, and each pair of workers matches
  them in that order. Their thread only waits.
- A sum whose message has arrived is decoded early, which frees its memory, but only if it needs no
  further collective. So the workers need not agree on that, and the pass never waits for it.
- The last call of the hook ends all sums. A worker under `join()` makes the same calls without a
  backward pass, and DDP's all-reduce of the unused parameters follows on both.
- With NCCL between the hosts, they all use the wrapper's own communicator, so there is no second
  one to order. A host has a group of its own only where the link has no NCCL. Its collectives have
  ended on the GPU before the backward pass goes on.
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
"""A sum sends its second message when this many later sums have begun. With gloo, it must then wait
for its first message. That has usually arrived, and the later sum keeps the link busy meanwhile.
A longer lag would leave more messages for the end of the pass, where nothing hides them."""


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
        """The sums that will send another message over the link."""
        self._arriving: deque[_Paused] = deque()
        """The sums whose last message over the link has started."""

    def begin(self, summation: Sum, device: torch.device) -> None:
        """Start a reduction of gradients that are computed on the current stream."""
        stream = self._stream_of(device)
        self._used_streams.add(stream)
        stream.follow()
        self._advance(summation, stream)
        if self._has_host_group:
            stream.join()
        # Resuming starts a collective, so a count decides, which is the same on all workers. If we
        # asked what has arrived, two workers could start two collectives in opposite orders.
        if len(self._sending) > _LAG:
            self._resume_first(self._sending)
        # Decoding comes last, so that the link has its next message meanwhile. While a CUDA graph
        # is being captured, nothing arrives, and to ask for it would be an error.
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
