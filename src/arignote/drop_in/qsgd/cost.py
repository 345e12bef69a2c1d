"""The cost function with which `qsgd` and `auto` compare bit widths and rules.

    cost = the time of a whole step * the steps needed for the same loss

The candidates, from most to least exact, are 32, 8 and 4 bits, `trickle`, and low-rank gradients
with 2, 1 and 0.5 bits. `choice.py` applies the function to the timings of a run.
"""

from __future__ import annotations

from arignote.drop_in.qsgd.step import MARGIN, Timing

# These extra steps were measured with a small GPT. See docs/benchmarks/loss.md.
STEPS_FOR_SAME_LOSS: dict[float, float] = {32: 1, 8: 1, 4: 1, 2: 1.03, 1: 1.06, 0.5: 1.2}
EXTRA_STEPS_PER_HOST = 0.014
"""This is a least-squares fit. With `trickle`, four tasks needed 1.3% more steps on two hosts on
average, and the GPT needed 5% more on four hosts and 12% more on eight."""
FACTORING = 0.25
"""The share of a step that low-rank gradients added in our CPU benchmark. `trickle` is compared
with this estimate, so that a run need not try low-rank gradients before it switches."""
_ERROR_OF_STEPS = 0.02
"""The assumed standard error of the extra steps."""
_ERROR_OF_ONE_PASS = 0.8
"""A few passes cannot show their own spread. We assume at least this share of a step, divided by
the square of their number, which gives 20% for two passes and 5% for four."""
_LAST_BUCKET = 1 / 12
"""The share of the gradients that is sent after the backward pass (`start.py`)."""


def of_trickle(step_seconds: float, hosts: int) -> float:
    """Return the cost of `trickle`, given the time of a step under that rule."""
    return step_seconds * (1 + EXTRA_STEPS_PER_HOST * hosts)


def relative_error(timing: Timing, *, is_lossy: bool) -> float:
    """Return the standard error of a predicted gain, as a share of the cost.

    Args:
        is_lossy: whether the candidate needs extra steps.
    """
    least = max(_ERROR_OF_STEPS, _ERROR_OF_ONE_PASS / timing.passes**2)
    return max(timing.error / (timing.step or 1), is_lossy * least)


def link_seconds(timing: Timing, factor: float) -> float:
    """Predict the wait for the network if a pass sent `factor` times as many bytes.

    The wait may come from bandwidth or from latency. The prediction assumes whichever favors the
    candidate, because a candidate that wins is then timed.
    """
    transfer = min(timing.link + timing.overlap, timing.transfer * (MARGIN if factor < 1 else 1))

    def unhidden(seconds: float) -> float:
        return max(seconds - timing.overlap, _LAST_BUCKET * seconds)

    return max(timing.link - unhidden(transfer), 0) + unhidden(factor * transfer)
