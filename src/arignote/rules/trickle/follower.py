"""Adapt `trickle`'s compression ratio and delay when the bandwidth or the step time changes.

This module neither reads a clock nor communicates. Each message header holds the sender's last step
time (excluding the wait for messages) and the transfer time of the last message that it received.
All workers read the same headers in the same step, so they make the same decision.

The transfer time runs from the arrival of the header to the last byte. It does not depend on when
the sender started or on a backlog, and it reveals the bandwidth even on a mostly idle network. But
it can be too short: a traffic shaper lets bursts through, and a worker that lags behind the sender
misses the start. We therefore keep the known bandwidth as long as a burst explains the time, and
only rarely probe for more (a *guess*). A guess that fails is not repeated soon.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import cache
from statistics import median
from typing import NamedTuple

from arignote.rules.trickle.amount import (
    BURST_BYTES,
    LADDER,
    Amount,
    GatherCost,
    choose,
    fitting,
    harm,
)

# These thresholds are not based on recorded measurements. On the simulated links of
# `test_follower.py`, they must track a change within 30 steps and ignore noise, bursts and
# outliers.
WINDOW = 12
"""The number of recent steps that a decision is based on."""
_STEPS_APART = 3
"""Steps between decisions, since deciding every step would slow short steps. Divides `WINDOW`."""
_VOTES = 9
"""How many steps in the window must favor a change, so that a few slow steps cannot cause one."""
_MARGIN = 0.2
"""The amount is kept if it would be right for a step time within this relative margin."""
_CLEAR_FACTOR = 1.5
"""A time that has changed by this factor shows that the link or the steps have changed."""
_CLEAR_PART = 0.1
"""The transfer time must also change by this fraction of a step, since short timings are noisy."""
_CAREFUL_GROWTH = 2.1
"""Without a clear change, a message grows by at most two entries of `LADDER`."""
_SAME_RATE_FACTOR = 1.25
"""Two measurements of the link's rate agree if they differ by less than this factor."""
_FAILURE_STEPS = 100
"""A guess that is reverted within this many steps counts as a failure."""
_PATIENCE_STEPS = (100, 400, 1600, 3200)
"""The steps until the next guess, after one, two, three, and more failures in a row."""
_TRUSTED_STEPS = 1000
"""The steps after which the known bandwidth is discarded, because bursts can hide that the network
became faster. A failed guess costs about one window, which is 1% of this interval."""
_COLLAPSE_FACTOR = 2.0
"""A bandwidth drop by this factor may be temporary, so the lower rate is not remembered."""


class Timing(NamedTuple):
    """The longest step time and the longest message transfer time over all workers."""

    step_seconds: float
    transfer_seconds: float


class Baseline(NamedTuple):
    """The reference step and transfer times, taken when the compression settings were chosen."""

    step_seconds: float
    transfer_seconds: float = 0.0
    blocked_seconds: float = 0.0
    """The estimated time per step spent waiting behind our message; see `work_seconds`."""


def work_seconds(timing: Timing, baseline: Baseline) -> float:
    """Estimate how long a step would take without `trickle`'s network traffic.

    The script's collectives queue behind our message. If that wait counted as computation, a larger
    message would lengthen the step, which would allow an even larger message. Any change that the
    step time and the transfer time have in common therefore counts as waiting.
    """
    step_change = timing.step_seconds - baseline.step_seconds
    transfer_change = timing.transfer_seconds - baseline.transfer_seconds
    blocked = baseline.blocked_seconds + median([0.0, step_change, transfer_change])
    blocked = min(max(blocked, 0.0), timing.transfer_seconds)
    # The wait is only an estimate, so do not let it absorb a step that has become much shorter.
    earlier_work = baseline.step_seconds - baseline.blocked_seconds
    least = min(earlier_work, timing.step_seconds) / 4
    return max(timing.step_seconds - blocked, least)


def has_more_room(timing: Timing, baseline: Baseline) -> bool:
    """Return whether steps are clearly slower, or the network clearly faster, than the baseline."""
    is_slower = timing.step_seconds > _CLEAR_FACTOR * baseline.step_seconds
    return is_slower or _is_link_faster(timing, baseline)


def _is_link_faster(timing: Timing, baseline: Baseline) -> bool:
    saved = baseline.transfer_seconds - timing.transfer_seconds
    is_faster = baseline.transfer_seconds > _CLEAR_FACTOR * timing.transfer_seconds
    return is_faster and saved > _CLEAR_PART * timing.step_seconds


def explain(known: GatherCost, message_bytes: int, transfer_seconds: float) -> GatherCost:
    """Fit a burst size to an observed transfer time, adjusting the bandwidth only if needed."""
    least_rate = (message_bytes - BURST_BYTES) / transfer_seconds
    rate = min(max(known.bytes_per_second, least_rate), message_bytes / transfer_seconds)
    burst_bytes = message_bytes - rate * transfer_seconds
    return known._replace(bytes_per_second=rate, burst_bytes=burst_bytes)


def reconsider(
    current: Amount,
    link: GatherCost,
    step_seconds: float,
    bytes_for: Callable[[int], int],
    fixed: Amount,
) -> Amount:
    """Return the best compression settings, or keep `current` if they are close enough."""
    in_longer_steps = fitting(link, (1 + _MARGIN) * step_seconds, bytes_for, fixed)
    fits = any(
        one.one_in == current.one_in and one.delay <= current.delay for one in in_longer_steps
    )
    if fits and harm(current) <= harm(choose(link, (1 - _MARGIN) * step_seconds, bytes_for, fixed)):
        return current
    return choose(link, step_seconds, bytes_for, fixed)


class Follower:
    """Retunes the compression ratio and delay from recent step and transfer times.

    Args:
        fixed: the user's options, where 0 means automatic.
        bytes_for: returns the size of a message for a value of `one_in`.
        link: the cost model. Only its bandwidth (infinite if unknown) and burst are updated.
    """

    def __init__(
        self,
        amount: Amount,
        fixed: Amount,
        bytes_for: Callable[[int], int],
        link: GatherCost,
        baseline: Baseline,
    ) -> None:
        self.amount = amount
        self._fixed = fixed
        # A decision asks for the size of every amount on the ladder.
        self._bytes_for = cache(bytes_for)
        self.link = link
        self.baseline = baseline
        self._timings: deque[Timing] = deque(maxlen=WINDOW)
        self._steps = 0
        """The number of steps timed since the settings last changed."""
        self._has_grown = False
        """Whether the last change has asked for more bytes or a shorter delay."""
        self._has_guessed = False
        """Whether that change was made without clear evidence of spare bandwidth."""
        self._failures = 0
        self._earlier_rate = 0.0
        """The bandwidth in bytes per second that the last change assumed."""

    def observe(self, timing: Timing) -> tuple[GatherCost, float] | None:
        """Record a timing. If the settings change, return the new cost model and step time."""
        self._timings.append(timing)
        self._steps += 1
        if self._steps < WINDOW or self._steps % _STEPS_APART:
            return None
        usual = Timing(*map(median, zip(*self._timings, strict=True)))
        if self._steps == WINDOW:
            self.baseline = self._baseline_at(usual)
        if self._steps >= _TRUSTED_STEPS or _is_link_faster(usual, self.baseline):
            self._forget_rate()
        wanted = self._wanted(usual)
        direction = self._direction(wanted)
        if not direction:
            return None
        is_guess = direction > 0 and not self._is_room_certain(usual)
        if is_guess and self._steps < self._patience_steps(usual):
            return None
        votes = [self._direction(self._wanted(one)) for one in self._timings]
        if votes.count(direction) < _VOTES:
            return None
        link = self._link(usual)
        seconds = work_seconds(usual, self.baseline)
        self.baseline = self._baseline_at(usual)
        self._earlier_rate = link.bytes_per_second
        known_rate = self.link.bytes_per_second
        has_collapsed = _COLLAPSE_FACTOR * link.bytes_per_second < known_rate < math.inf
        # While messages are still growing, none has revealed the bandwidth limit yet.
        is_recovering = direction > 0 and math.isinf(known_rate)
        self.link = link
        if is_recovering or (has_collapsed and not self._has_guessed):
            self._forget_rate()
        self._change(self._carefully(wanted) if is_guess else wanted, is_guess=is_guess)
        return link, seconds

    def _forget_rate(self) -> None:
        self.link = self.link._replace(bytes_per_second=math.inf)

    def _is_room_certain(self, timing: Timing) -> bool:
        if has_more_room(timing, self.baseline):
            return True
        # If the larger message shows the same rate as the smaller one, the rate is not a burst.
        ratio = self._earlier_rate / self._link(timing).bytes_per_second
        return self._has_grown and 1 / _SAME_RATE_FACTOR < ratio < _SAME_RATE_FACTOR

    def _baseline_at(self, timing: Timing) -> Baseline:
        return Baseline(*timing, timing.step_seconds - work_seconds(timing, self.baseline))

    def _link(self, timing: Timing) -> GatherCost:
        link = explain(self.link, self._bytes_for(self.amount.one_in), timing.transfer_seconds)
        never_rests = timing.transfer_seconds >= work_seconds(timing, self.baseline)
        # A burst can only be detected if the network is sometimes idle and its rate is known.
        if never_rests or math.isinf(self.link.bytes_per_second):
            return link._replace(burst_bytes=self.link.burst_bytes)
        return link

    def _wanted(self, timing: Timing) -> Amount:
        seconds = work_seconds(timing, self.baseline)
        return reconsider(self.amount, self._link(timing), seconds, self._bytes_for, self._fixed)

    def _direction(self, other: Amount) -> int:
        """Return 1 if `other` hurts the loss less than the current settings, -1 if more, or 0."""
        return (harm(other) < harm(self.amount)) - (harm(other) > harm(self.amount))

    def _patience_steps(self, timing: Timing) -> int:
        if not self._failures:
            return 0
        # If the transfer is long enough to time, a faster link will show without a guess.
        if timing.transfer_seconds > 2 * _CLEAR_PART * timing.step_seconds:
            return _PATIENCE_STEPS[-1]
        return _PATIENCE_STEPS[min(self._failures, len(_PATIENCE_STEPS)) - 1]

    def _carefully(self, wanted: Amount) -> Amount:
        most_bytes = _CAREFUL_GROWTH * self._bytes_for(self.amount.one_in)
        if self._bytes_for(wanted.one_in) <= most_bytes:
            return wanted
        one_in = next(one_in for one_in in LADDER if self._bytes_for(one_in) <= most_bytes)
        careful = wanted._replace(one_in=one_in)
        # The longer delay may only pay off with the full increase in message size.
        return careful if self._direction(careful) > 0 else self.amount._replace(one_in=one_in)

    def _change(self, chosen: Amount, *, is_guess: bool) -> None:
        grows = self._direction(chosen) > 0
        if self._has_guessed and not grows and self._steps < _FAILURE_STEPS:
            self._failures += 1
        elif self._has_guessed or not is_guess:
            self._failures = 0
        self._has_grown = grows
        self._has_guessed = is_guess
        self.amount = chosen
        self._timings.clear()
        self._steps = 0
