"""The schedule for expensive checks: each of the first steps, and then every power of two.

A persistent problem is therefore found before the step count has doubled. `Session.check_at_end`
runs the checks once more, so that short runs are covered too.
"""

from __future__ import annotations

FIRST_STEPS = 4


def is_due(step: int) -> bool:
    """Return whether the expensive checks run at this step, counting from 1."""
    return step <= FIRST_STEPS or step.bit_count() == 1


def next_due(step: int) -> int:
    """Return the first step after `step` at which the expensive checks run."""
    return step + 1 if step < FIRST_STEPS else 1 << step.bit_length()
