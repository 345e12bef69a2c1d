"""Number the steps and backward passes in messages from the start of training.

A rule counts only the steps that it runs, so after `auto` has switched to `trickle`, its counts
leave out the steps under `qsgd`. All workers add the same numbers, because they compare the names
of their collectives.
"""

from __future__ import annotations

from functools import lru_cache

_earlier_steps = _earlier_passes = 0


def continue_after(steps: int, passes: int) -> None:
    """Record how many steps and synchronizing backward passes ran before the rule started."""
    global _earlier_steps, _earlier_passes
    _earlier_steps, _earlier_passes = steps, passes
    step_name.cache_clear()


def step_number(step: int) -> int:
    """Return the number under which the user knows the rule's `step`."""
    return _earlier_steps + step


@lru_cache(maxsize=2)  # Each step names itself several times, and Python calls slow it down.
def step_name(step: int) -> str:
    """Return the name of the rule's `step` for a message, such as "step 17"."""
    return f"step {_earlier_steps + step}"


def pass_count(passes: int) -> int:
    """Return the backward passes since the start of training, given the rule's count."""
    return _earlier_passes + passes
