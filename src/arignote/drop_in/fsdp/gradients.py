"""Average FSDP gradients across hosts for the `bsp` rule (synchronous gradient averaging).

Like hybrid sharding, this sends only newly reduced gradients, in FSDP's `reduce_dtype`:

    g <- g_earlier + mean over the peers of g_new

The new gradients of all FSDP units are packed at the start of the session's flat buffers, so that
they can be sent together.
"""

from __future__ import annotations

import functools
import os
import zlib
from collections.abc import Sequence

import torch
from torch import Tensor

from arignote.base.rule_names import EXCHANGE_VARIABLE
from arignote.comm.base import Communicator
from arignote.drop_in.fsdp import hosts
from arignote.drop_in.fsdp.shards import Shard
from arignote.drop_in.unsupported import stop
from arignote.exchange.base import Codec, Route
from arignote.exchange.codecs.bf16 import BF16
from arignote.exchange.codecs.fp16 import FP16
from arignote.exchange.codecs.fp32 import FP32
from arignote.exchange.exchange import Exchange
from arignote.exchange.routes.ring import Ring, RingOrASA
from arignote.replica.views import gradient_of

_CODECS: dict[torch.dtype, type[Codec]] = {torch.bfloat16: BF16, torch.float16: FP16}
_PIECE_ELEMENTS = 1 << 24
"""The most elements to encode at once, because a codec makes copies. This value is not tuned."""

_bytes_of_hooks = 0
"""The bytes that `average_now` has sent and that no session has counted yet."""


def wire_dtype(reduced_in: torch.dtype) -> torch.dtype | None:
    """Return the 16-bit dtype in which to send gradients, or None to use the default encoding."""
    if (os.environ.get(EXCHANGE_VARIABLE) or "auto") != "auto":
        return None  # The user has chosen a codec.
    return reduced_in if reduced_in in _CODECS else None


def average_now(gradients: Tensor, dtype: torch.dtype | None) -> None:
    """Average gradients across hosts during backward, via CPU memory. All ranks must call this."""
    global _bytes_of_hooks
    what = f"the exchange of {len(gradients):,} gradients for one of the script's hooks"
    mean = gradients.to("cpu")
    hosts.grid().peers.synchronize(what)
    _bytes_of_hooks += _exchange_of_hooks(dtype).mean_(mean, what=what)
    gradients.copy_(mean)


@functools.cache
def _exchange_of_hooks(dtype: torch.dtype | None) -> Exchange:
    return Exchange(_ring(hosts.grid().peers), _CODECS[dtype]() if dtype else FP32())


def _ring(comm: Communicator) -> Route:
    ring = Ring(comm)
    ring.link = comm.link_rate or ring.link
    return ring


def stop_for_uneven_gradient(shard: Shard) -> None:
    """Stop the run, because the hosts disagree on whether `shard` has a gradient."""
    stop(
        f"{shard.name} received a gradient on some hosts but not on others. Make sure that all "
        "hosts run the same layers in every step."
    )


class NewGradients:
    """Averages newly reduced FSDP gradients across hosts. Implements `bsp.updates.Selection`."""

    def __init__(
        self, shards: Sequence[Shard], vectors: Sequence[Tensor], exchange: Exchange
    ) -> None:
        self._shards = shards
        self._vectors = {vector.dtype: vector for vector in vectors}
        self._exchange = exchange
        self._narrow: dict[torch.dtype, Exchange] = {}

    def checksum(self) -> int:
        """Return a checksum of which gradients `average` would send, and in which dtypes."""
        plan = [
            (shard.is_new, shard.wire_dtype, shard.earlier is None)
            for shard in self._with_gradient()
        ]
        numbers = [shard.number for shard in self._with_gradient()]
        return zlib.crc32(repr((plan, numbers)).encode()) % ((1 << 20) - 1) + 1

    def average(self, what: str, *, is_agreed: bool) -> int:
        """Average the new gradients and return the bytes sent. All ranks must call this."""
        global _bytes_of_hooks
        groups: dict[tuple[torch.dtype, torch.dtype | None], list[Tensor]] = {}
        if not is_agreed:
            self._choose_all(what)
        for shard in self._shards:
            gradient = gradient_of(shard.parameter()) if shard.is_new else None
            if gradient is not None:
                assert shard.view is not None
                groups.setdefault((shard.view.dtype, shard.wire_dtype), []).append(gradient)
        sent, _bytes_of_hooks = _bytes_of_hooks, 0
        with torch.no_grad():
            for (kept_in, dtype), gradients in groups.items():
                sent += self._average(gradients, self._vectors[kept_in], dtype, what)
        return sent

    def _with_gradient(self) -> list[Shard]:
        return [shard for shard in self._shards if shard.parameter().grad is not None]

    def _choose_all(self, what: str) -> None:
        """Select all gradients for sending, because the hosts have reduced different modules."""
        for shard in self._shards:
            shard.add_earlier()
            shard.is_new = True
            shard.wire_dtype = None
        own = [shard.parameter().grad is not None for shard in self._shards]
        everyone = self._exchange.route.comm.allgather_object(own, what)
        for shard, *votes in zip(self._shards, *everyone, strict=True):
            if len(set(votes)) > 1:
                stop_for_uneven_gradient(shard)

    def _average(
        self, gradients: list[Tensor], vector: Tensor, dtype: torch.dtype | None, what: str
    ) -> int:
        lengths = [gradient.numel() for gradient in gradients]
        packed = vector[: sum(lengths)]
        places = torch.split(packed, lengths)
        for place, gradient in zip(places, gradients, strict=True):
            place.view(gradient.shape).copy_(gradient)
        exchange = self._exchange_for(dtype)
        length = len(packed) if exchange.codec.lossless else _PIECE_ELEMENTS
        sent = sum(exchange.mean_(piece, what=what) for piece in torch.split(packed, length))
        for place, gradient in zip(places, gradients, strict=True):
            gradient.copy_(place.view(gradient.shape))
        return sent

    def _exchange_for(self, dtype: torch.dtype | None) -> Exchange:
        if dtype is None:
            return self._exchange
        if dtype not in self._narrow:
            route = self._exchange.route
            codec = _CODECS[dtype]()
            # With a codec, `RingOrASA` picks ASA, whose window is too small for high latency.
            if isinstance(route, RingOrASA) or {"*", codec.name}.isdisjoint(route.codecs):
                route = _ring(route.comm)
            self._narrow[dtype] = Exchange(route, codec)
            self._narrow[dtype].is_mixed = self._exchange.is_mixed
        return self._narrow[dtype]
