"""Decide whether `trickle` would reach a loss sooner than qsgd does with 4 bits.

`trickle` saves the wait for the link, and its own pass takes about as long as the coding. But it
needs more steps for the same loss. So it pays if

    step / (step - wait for the link) > 1 + EXTRA_STEPS_PER_HOST * hosts + _BY_CHANCE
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


def trickle_pays(timing: Timing, hosts: int, passes: int = TRIAL_PASSES) -> bool | None:
    """Return whether a hand-over pays, or None if more `passes` with 4 bits must be timed."""
    price = (EXTRA_STEPS_PER_HOST * hosts + _BY_CHANCE) * (timing.step - timing.link)
    if passes >= TRIAL_PASSES:
        return timing.link > price
    unhidden = min(timing.link, timing.transfer - timing.overlap)
    return True if timing.link > _FAR * price or unhidden > price else None
