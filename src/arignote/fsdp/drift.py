"""Under bsp, shards that drift apart between the hosts take the first host's values.

Plain FSDP has one copy of each weight, so a script may change it with a worker's own random
numbers, as stochastic rounding does. Unlike under DDP, that is no fault of the script.
"""

from __future__ import annotations

import functools
import math

from arignote.comm.base import Communicator
from arignote.fsdp import hosts
from arignote.rules.first_values import broadcast_differing_
from arignote.session.drift import DriftCheck

_PATIENCE = 8
"""A small drift is mended once in so many steps, which adds an eighth to one direction's bytes."""
_STRICTER = 32
"""Then the weights may differ by a 16th of their precision, and otherwise by twice that precision.
`stochastic_rounding` in tests/fsdp bounds the drift that these two numbers leave."""


class ShardDrift(DriftCheck):
    """Mends the weights instead of ending the run. Other steps or settings are still errors."""

    def __init__(self, replaced: DriftCheck) -> None:
        vars(self).update(vars(replaced))
        self._mended_at = -math.inf
        self._is_known = False
        """Whether all workers of this host know of a drift."""

    def _tolerance(self, rounding: float) -> float:
        is_due = self._step - self._mended_at >= _PATIENCE
        return super()._tolerance(rounding / _STRICTER if is_due else rounding)

    def _compare_weights(self, comm: Communicator, why: str = "") -> None:
        weights = [one.data for one in self._parameters]
        if broadcast_differing_(weights, comm, "the broadcast of shards that have drifted apart"):
            self._mended_at = self._step

    def report(self) -> None:
        """Say once that a shard of any worker was mended; collective within the first host."""
        grid = hosts.grid()
        if self._is_known or grid.peers.rank > 0:
            return
        has_mended = math.isfinite(self._mended_at)
        if grid.host.allreduce_scalars([has_mended], "the comparison of the hosts' shards")[0]:
            self._is_known = True
            _mention_drift()


@functools.cache
def _mention_drift() -> None:
    hosts.say(
        "the hosts' shards drift apart, so they take the first host's whenever they do, which "
        "sends weights over the link: the script changes weights or gradients with a worker's own "
        "values or random numbers, as stochastic rounding does; to save that, seed those alike on "
        "all hosts"
    )
