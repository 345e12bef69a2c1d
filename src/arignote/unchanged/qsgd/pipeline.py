"""Run the sums of a backward pass beside it, in one order on all workers.

Why these collectives cannot race or deadlock:

- All of them start within DDP's call of the hook, and none in a callback or a thread of ours. Their
  order follows from the sizes of the buckets alone, and never from what has arrived. So they lie
  between SyncBatchNorm's, the script's and DDP's own just as DDP's all-reduces would.
- The last call of the hook ends all sums. A worker under `join()` makes the same calls without a
  backward pass, and DDP's all-reduce of the unused parameters follows on both.
- With NCCL between the hosts, they all use the wrapper's own communicator, so there is no second
  one to order. A host has a group of its own only where the link has no NCCL. Its collectives have
  ended on the GPU before the backward pass goes on.
"""

from __future__ import annotations

from collections import deque
from functools import cache

import torch

from arignote.base.accelerator import SideStream
from arignote.unchanged.qsgd.route import Route, Sum

_LAG = 2
"""A sum sends its second message when so many later ones have begun. With gloo it must wait for
its first message then, which has usually arrived, and the link has the later ones to carry."""


class Pipeline:
    """The sums that have begun. On a GPU, waits only hold up a stream of their own."""

    def __init__(self, route: Route) -> None:
        self._has_host_group = route.host_group is not None
        self._stream_of = cache(SideStream)
        self._sending: deque[tuple[Sum, SideStream]] = deque()
        """These will send another message over the link."""
        self._arriving: deque[tuple[Sum, SideStream]] = deque()

    def begin(self, one: Sum, device: torch.device) -> None:
        """Start a sum of values that the work on the current stream computes."""
        stream = self._stream_of(device)
        stream.follow()
        self._advance(one, stream)
        if self._has_host_group:
            stream.join()
        if len(self._sending) > _LAG:
            self._advance(*self._sending.popleft())

    def finish(self) -> None:
        """End all sums, and let the current stream follow them."""
        while self._sending:
            self._advance(*self._sending.popleft())
        while self._arriving:
            one, stream = self._arriving.popleft()
            self._advance(one, stream)
            stream.join()

    def _advance(self, one: Sum, stream: SideStream) -> None:
        with stream.inside():
            sends_again = next(one, None)
        if sends_again is not None:
            (self._sending if sends_again else self._arriving).append((one, stream))
