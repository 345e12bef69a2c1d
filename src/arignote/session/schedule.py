"""When the checks that cost time look at a step: in the first steps, and then ever more rarely.

A fault that lasts is found before the run has doubled its steps. So that a short run cannot pass
unseen, `Session.check_at_end` looks once more.
"""

from __future__ import annotations

FIRST_STEPS = 4


def is_due(step: int) -> bool:
    """Return whether the checks look at this step; the first one has the number 1."""
    return step <= FIRST_STEPS or step.bit_count() == 1


def next_due(step: int) -> int:
    """Return the first step after this one at which they look."""
    return step + 1 if step < FIRST_STEPS else 1 << step.bit_length()
