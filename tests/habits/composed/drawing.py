"""Draws examples, and checks them with a function that returns the name of the outcome."""

from __future__ import annotations

import os
import time
from collections import Counter

from hypothesis import HealthCheck, assume, given, seed, settings
from hypothesis import strategies as st

from composed.habit import AXES, Example

EXAMPLES = int(os.environ.get("ARIGNOTE_HABIT_EXAMPLES", "50"))
SEED = int(os.environ.get("ARIGNOTE_HABIT_SEED", "0"))
SHRINK_SECONDS = 60
MAX_FAULTS = 5


@st.composite
def examples(draw, workers, axes=AXES):
    chosen = {}
    for axis, habits in axes.items():
        fitting = [habit for habit in habits.values() if habit.fits(chosen.values())]
        assume(fitting)
        chosen[axis] = draw(st.sampled_from([h for h in fitting for _ in range(h.often)]))
    return Example(
        workers,
        samples=draw(st.sampled_from(range(1, 20))),
        batch_size=draw(st.integers(1, 4)),
        epochs=draw(st.sampled_from([1, 2, 2, 3])),
        seed=draw(st.integers(0, 9)),
        names={axis: habit.name for axis, habit in chosen.items()},
    )


def check_fixed(check, chosen):
    faults = []
    for one in chosen:
        try:
            check(one)
        except AssertionError as error:
            faults.append(f"{one}: {error}")
        if len(faults) == MAX_FAULTS:
            break
    assert not faults, "\n\n".join(faults)


def check_random(check, strategy, number):
    """Returns how often each outcome occurred."""
    tally, faults, shrink_until = Counter(), {}, float("inf")

    @seed(SEED)
    @settings(
        max_examples=number,
        deadline=None,
        database=None,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    @given(strategy)
    def holds(one):
        nonlocal shrink_until
        # A fault may cost a timeout and a new start, so no example fails twice, and shrinking ends.
        if repr(one) not in faults and time.monotonic() < shrink_until:
            try:
                tally[check(one)] += 1
            except AssertionError as error:
                faults[repr(one)] = str(error)
                shrink_until = min(shrink_until, time.monotonic() + SHRINK_SECONDS)
        assert repr(one) not in faults, f"{one}: {faults[repr(one)]}"

    holds()
    return tally
