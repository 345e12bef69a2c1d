"""Decide whether `trickle` would reach a loss sooner than qsgd does with 4 bits.

`trickle` saves the wait for the link, and its own pass takes about as long as the coding. But it
needs more steps for the same loss. So it pays if

    step / (step - wait for the link) > 1 + EXTRA_STEPS_PER_HOST * hosts + _BY_CHANCE

Busy cores delay the messages too, and `trickle` does nothing against that. So only the part of the
wait counts that the bytes and the round trips can explain.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from arignote.unchanged.qsgd.choice import TRIAL_PASSES, Timing

EXTRA_STEPS_PER_HOST = 0.02
"""At R = 10, a small GPT needed 7 % more steps with four hosts, and 14 % with eight. See "The loss"
in docs/benchmarks/across-hosts.md."""
_BY_CHANCE = 0.05
"""So few passes may wait this much longer than the later ones. A hand-over must gain beyond it."""
FIRST_LOOK = 2
"""Passes on a very slow link are expensive, so `auto` first looks after this many timed ones."""
_FAR = 4
"""The first look only decides if the wait is this many times as long as a hand-over needs."""
_MARGIN = 4
"""A short measurement may find a link faster than it is, so it explains this many times as much."""
_ROUND_TRIPS = 12
"""A pass may wait for one round trip for each of its buckets."""
_LEAST_SECONDS = 0.004
"""A round trip or a message that is shorter than this may only be the work of our own threads."""


class Link(NamedTuple):
    """What a measurement has found between the hosts."""

    bytes_per_second: float
    round_trip_seconds: float

    def explains(self, message_bytes: float) -> float:
        """Return the longest wait that this link can cause, if a host sends so much in a step."""
        sending = _MARGIN * message_bytes / self.bytes_per_second
        is_far = self.round_trip_seconds >= _LEAST_SECONDS
        seconds = sending + is_far * _ROUND_TRIPS * self.round_trip_seconds
        return seconds if seconds >= _LEAST_SECONDS else 0.0


def trickle_pays(
    timing: Timing, hosts: int, passes: int = TRIAL_PASSES, explained: float = math.inf
) -> bool | None:
    """Return whether a hand-over pays, or None if more `passes` with 4 bits must be timed.

    Args:
        explained: the longest wait that the link can cause.
    """
    price = (EXTRA_STEPS_PER_HOST * hosts + _BY_CHANCE) * timing.step_without_link
    saved = min(timing.link, explained)
    if passes >= TRIAL_PASSES:
        return saved > price
    return True if saved > _FAR * price else None
