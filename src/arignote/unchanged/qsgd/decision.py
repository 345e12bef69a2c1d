"""Decide whether `trickle` would reach a loss sooner than qsgd does with 4 bits.

`trickle` saves the wait for the link, and its own pass takes about as long as the coding. But it
needs more steps for the same loss. So it pays if

    step / (step - wait for the link) > 1 + EXTRA_STEPS_PER_HOST * hosts
"""

from __future__ import annotations

from arignote.unchanged.qsgd.choice import TRIAL_PASSES, Timing

EXTRA_STEPS_PER_HOST = 0.05
"""With the amounts that such links carry, a tiny GPT ended 0.009 to 0.019 above DDP's loss with two
workers, and 0.038 with four, while twice the samples were worth 0.11. That is 6 to 13 % more steps,
and 27 %, so about 5 % for each host."""
FIRST_LOOK = 2
"""Passes on a very slow link are expensive, so `auto` first looks after this many timed ones."""
_FAR = 4
"""The first look only decides if the wait is this many times as long as a hand-over needs."""


def trickle_pays(timing: Timing, hosts: int, passes: int = TRIAL_PASSES) -> bool | None:
    """Return whether a hand-over pays, or None if more `passes` with 4 bits must be timed."""
    price = EXTRA_STEPS_PER_HOST * hosts * timing.step_without_link
    if passes >= TRIAL_PASSES:
        return timing.link > price
    return True if timing.link > _FAR * price else None
