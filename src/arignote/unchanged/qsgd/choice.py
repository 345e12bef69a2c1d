"""Find the most bits with which the steps hardly wait longer than with fewer.

A *survey* tries 4, 8 and 32 bits for a few passes each, and stops where they clearly cost more.
It begins with 4 bits, so a slow link never has to carry 32. A new survey follows if the wait has
grown, and also now and then, in case the link has become faster.

All workers give `Choice` the same timings, so they change their bits in the same pass.
"""

from __future__ import annotations

import math
from typing import NamedTuple

BITS = (4, 8, 32)
# Only `_HARDLY` was tuned, with the GPT of benchmarks/links/train.py.
_HARDLY = 0.01
"""More bits may add this share of a step to the wait."""
_HOPELESS_SHARE = 0.5
_HOPELESS_SECONDS = 1.0
"""If the wait exceeds both this time and that share of a step, we do not try more bits. A shorter
wait may come from the coding, which 32 bits would save."""
_CLEARLY = 0.05
"""Two waits that differ by less than this share of a step may differ by chance."""
TRIAL_PASSES = 4
STEADY_PASSES = 32
_WINDOWS_TO_NEXT_SURVEY = 16
"""A window has `STEADY_PASSES` passes. A survey that finds nothing better costs at most about a
dozen steps, which is 2 % of this many windows."""


class Timing(NamedTuple):
    """How long a typical step and its parts take, in seconds."""

    wait: float
    """The time for which the exchange holds up the computation. On a CPU, coding does so too."""
    step: float
    coding: float = 0.0
    """The part of `wait` in which a CPU encodes and decodes."""

    @property
    def link(self) -> float:
        """The part of `wait` that is spent waiting for the link."""
        return self.wait - self.coding

    @property
    def link_share(self) -> float:
        """The share of a step that waits for the link."""
        return self.link / self.step if self.step else 0.0

    @property
    def step_without_link(self) -> float:
        """What a step would take if the link held nothing up."""
        return max(self.step - self.link, 0.0)

    @property
    def share(self) -> float:
        """The share of a step that the exchange takes, including the coding."""
        return self.wait / self.step if self.step else 0.0

    @property
    def is_hopeless(self) -> bool:
        """Whether a trial of more bits would only waste much time."""
        return self.share > _HOPELESS_SHARE and self.wait > _HOPELESS_SECONDS


class Choice:
    """Chooses the bits for the next passes from the timings of the last ones.

    Args:
        fixed: the bits that the user has set, if any.

    Attributes:
        passes: how many passes the next timing should cover.
        settled: the timing of the present bits; None during a survey.
    """

    def __init__(self, fixed: int | None = None) -> None:
        self.is_fixed = fixed is not None
        self._survey(fixed or BITS[0])

    def _survey(self, bits: int = BITS[0]) -> None:
        self.bits = bits
        self.passes: float = TRIAL_PASSES
        self.settled: Timing | None = None
        self._tried: dict[int, Timing] = {}
        self._windows = 0

    def observe(self, timing: Timing) -> None:
        """Update `bits` and `passes` from the timing of the passes since the last call."""
        if self.is_fixed:
            self.settled, self.passes = timing, math.inf
        elif self.settled is None:
            self._try_next(timing)
        else:
            self._watch(timing, self.settled)

    def _watch(self, timing: Timing, settled: Timing) -> None:
        self._windows += 1
        rise = timing.wait - settled.wait
        has_grown = rise > max(settled.wait, _CLEARLY * timing.step)
        may_rise = self._windows >= _WINDOWS_TO_NEXT_SURVEY and not timing.is_hopeless
        if (has_grown and self.bits > BITS[0]) or (may_rise and self.bits < BITS[-1]):
            self._survey()

    def _try_next(self, timing: Timing) -> None:
        self._tried[self.bits] = timing
        least = min(one.wait for one in self._tried.values())
        is_worse = timing.wait > least + _CLEARLY * timing.step
        if self.bits < BITS[-1] and not (is_worse or timing.is_hopeless):
            self.bits = BITS[len(self._tried)]
            return
        bearable = least + _HARDLY * timing.step
        self.bits = max(bits for bits, one in self._tried.items() if one.wait <= bearable)
        self.passes = STEADY_PASSES
        self.settled = self._tried[self.bits]
