"""Sum a vector over `trickle`'s senders with `qsgd`'s codec and route.

The messages use `trickle`'s connections instead of a process group. They therefore need no further
NCCL communicator on the GPU, and their waits survive outages and name a missing worker.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
import xxhash
from torch import Tensor

from arignote.drop_in.qsgd.codec import GradientCodec
from arignote.drop_in.qsgd.fastest import codec_for
from arignote.drop_in.qsgd.route import Route

if TYPE_CHECKING:
    from arignote.comm.gathers import Gathers
    from arignote.rules.trickle.transport import Transport

BITS = 4
_TAG = 4
"""`trickle` itself uses the tags 1 to 3."""


class QuantizedSum:
    """Sums vectors over the senders, with a bitwise identical result on all workers.

    Args:
        seed: selects the random numbers of the stochastic rounding.
    """

    def __init__(self, transport: Transport, what: str, seed: int) -> None:
        self._transport = transport
        self._what = what
        self._roundings = seed << 32

    def sum_(self, values: Tensor) -> int:
        """Sum `values` in place, and return the bytes sent. All ranks must call this.

        If several workers form one sender, only the values of its first worker count.
        """
        transport = self._transport
        code = codec_for(BITS, values.dtype, values.device)
        senders = _Senders(transport.gathers, self._what)
        messages = self._run_route(senders, values, code) if transport.uses_network else None
        if (host := transport.host_comm) is not None:
            # The encoded sum is much smaller than the decoded one.
            shape = host.allgather_object(None if messages is None else messages.shape, self._what)
            staged = torch.empty(shape[0], dtype=code.dtype, device="cpu")
            host.broadcast_(staged if messages is None else staged.copy_(messages), self._what)
            if messages is None:
                code.decode(staged[0].to(values.device), values)
        return senders.sent_bytes

    def _run_route(self, senders: _Senders, values: Tensor, code: GradientCodec) -> Tensor:
        # Each sender counts as a host, so the route has no stages within a host.
        route = Route(senders, list(map(str, range(self._transport.senders))))
        stages = route.sum_(values, code, self._next_seed)
        try:
            while True:
                next(stages)
        except StopIteration as end:
            messages: Tensor = end.value
            return messages

    def _next_seed(self) -> int:
        self._roundings += 1
        count = self._roundings.to_bytes(8, "little")
        return xxhash.xxh32_intdigest(count, self._transport.sender) >> 1


@dataclass
class _Senders:
    """Presents the senders to `Route` as a process group whose `swap` is complete on return."""

    gathers: Gathers
    what: str
    sent_bytes: int = 0
    can_swap = True

    def rank(self) -> int:
        return self.gathers.comm.rank

    def swap(self, arriving: Tensor, leaving: Tensor, peers: Sequence[int], **_: Any) -> _Senders:
        staged = torch.empty_like(arriving, device="cpu")
        plan = self.gathers.plan_all_to_all(
            self._by_rank(leaving.cpu(), peers), self._by_rank(staged, peers), _TAG
        )
        self.gathers.wait(self.gathers.start(plan), self.what)
        arriving.copy_(staged)
        self.sent_bytes += leaving.nbytes
        return self

    def wait(self) -> None:
        pass

    def _by_rank(self, rows: Tensor, peers: Sequence[int]) -> list[list[Tensor]]:
        parts: list[list[Tensor]] = [[] for _ in range(self.gathers.comm.size)]
        for peer, row in zip(peers, rows, strict=True):
            parts[peer].append(row.reshape(-1).view(torch.uint8))
        return parts
