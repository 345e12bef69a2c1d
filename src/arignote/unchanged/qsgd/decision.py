"""Decide whether `trickle` would reach a loss sooner than qsgd does with 4 bits.

`trickle` saves the wait for the network and the time for quantizing, but it adds an update pass
over the weights, and it needs more steps to reach the same loss. So it pays if

    step / (step - saved) > 1 + EXTRA_STEPS_PER_HOST * hosts + _BY_CHANCE
    saved = wait for the network - max(update pass - quantizing, 0)

The update pass is only measured if the switch would pay without it.
"""

from __future__ import annotations

from arignote.unchanged.qsgd.choice import TRIAL_PASSES
from arignote.unchanged.qsgd.step import Timing

EXTRA_STEPS_PER_HOST = 0.02
"""At R = 10, a small GPT needed 7 % more steps with four hosts, and 14 % with eight. See "The loss"
in docs/benchmarks/loss.md."""
_BY_CHANCE = 0.05
"""So few passes may wait this much longer than the later ones. A hand-over must gain beyond it."""
FIRST_LOOK = 2
"""Passes on a very slow link are expensive, so `auto` first looks after this many timed ones."""
_FAR = 4
"""The first look decides if the wait is this many times as long as a hand-over needs. It also does
so if the bytes alone need that wait, since later passes cannot hide more of them."""


def trickle_pays(
    timing: Timing, hosts: int, passes: int = TRIAL_PASSES, update_seconds: float = 0.0
) -> bool | None:
    """Return whether a hand-over pays, or None if more `passes` with 4 bits must be timed."""
    saved = timing.link - max(update_seconds - timing.coding, 0.0)
    price = (EXTRA_STEPS_PER_HOST * hosts + _BY_CHANCE) * (timing.step - saved)
    if passes >= TRIAL_PASSES:
        return saved > price
    unhidden = min(saved, timing.transfer - timing.overlap)
    return True if saved > _FAR * price or unhidden > price else None
