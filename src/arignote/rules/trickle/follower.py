"""When `trickle` changes its amount. This module reads no clock, and sends nothing.

The header of each message says how long its sender's last step took, without the wait for messages,
and how long the last message that it received was arriving. All workers read the same headers in
the same step, so they decide alike.

A message is arriving from its header to its last byte. That time does not depend on when its
sender began, or on a backlog before it, and it shows the link's rate even if the link is mostly
idle. But it can be too short: a shaper lets a burst pass at once, and a worker that is behind the
sender misses the beginning. So we keep the rate that we know as long as a burst explains the time,
and only rarely doubt it. A larger message may still fail, and is then not tried again soon.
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

# No recorded measurement set these thresholds. On the simulated links of `test_follower.py`, they
# must follow a change within 30 steps, and ignore noise, bursts and a few odd steps.
WINDOW = 12
"""The steps that a decision looks at."""
_STEPS_APART = 3
"""A decision in every step would slow short steps. This number divides the window."""
_VOTES = 9
"""So many steps of the window must ask for a change, which a few slow ones cannot do."""
_MARGIN = 0.2
"""An amount stays if it would be right for steps that are longer or shorter by this part."""
_CLEAR_FACTOR = 1.5
"""A time that has changed by this factor shows that the link or the steps have changed."""
_CLEAR_PART = 0.1
"""The transfer must also have changed by this part of a step, because short ones are inexact."""
_CAREFUL_GROWTH = 2.1
"""Without such a change, a message grows by at most two values of the ladder."""
_SAME_RATE_FACTOR = 1.25
"""Two measurements of the link's rate agree if they differ by less than this factor."""
_FAILURE_STEPS = 100
"""A guess that is taken back within so many steps has failed."""
_PATIENCE_STEPS = (100, 400, 1600, 3200)
"""The steps until the next guess, after one, two, three, and more failures in a row."""
_TRUSTED_STEPS = 1000
"""A burst may also hide that the link has become faster, which only a guess can show. One that
fails costs about a window of steps, which is 1 % of this many."""
_COLLAPSE_FACTOR = 2.0
"""A link whose rate has fallen by this factor may soon recover, so we do not keep that rate."""


class Timing(NamedTuple):
    """The seconds of a step on the slowest worker, and those of the slowest transfer."""

    step_seconds: float
    transfer_seconds: float


class Baseline(NamedTuple):
    """The timing just after an amount was chosen."""

    step_seconds: float
    transfer_seconds: float = 0.0
    blocked_seconds: float = 0.0
    """The part of the step that is taken for waiting behind our message; see `work_seconds`."""


def work_seconds(timing: Timing, baseline: Baseline) -> float:
    """Return how long a step would take without our messages.

    A collective of the script waits behind our message. If that counted as work, a larger message
    would make a longer step, which would allow a still larger message. So as far as the step and
    the transfer have changed together, the change counts as waiting.
    """
    step_change = timing.step_seconds - baseline.step_seconds
    transfer_change = timing.transfer_seconds - baseline.transfer_seconds
    blocked = baseline.blocked_seconds + median([0.0, step_change, transfer_change])
    blocked = min(max(blocked, 0.0), timing.transfer_seconds)
    # The waiting is only a guess, which must not use up a step that has become much shorter.
    earlier_work = baseline.step_seconds - baseline.blocked_seconds
    least = min(earlier_work, timing.step_seconds) / 4
    return max(timing.step_seconds - blocked, least)


def has_more_room(timing: Timing, baseline: Baseline) -> bool:
    """Return whether the steps have clearly become slower, or the link clearly faster."""
    is_slower = timing.step_seconds > _CLEAR_FACTOR * baseline.step_seconds
    return is_slower or _is_link_faster(timing, baseline)


def _is_link_faster(timing: Timing, baseline: Baseline) -> bool:
    saved = baseline.transfer_seconds - timing.transfer_seconds
    is_faster = baseline.transfer_seconds > _CLEAR_FACTOR * timing.transfer_seconds
    return is_faster and saved > _CLEAR_PART * timing.step_seconds


def explain(known: GatherCost, message_bytes: int, transfer_seconds: float) -> GatherCost:
    """Return the link that explains a transfer with a burst, and changes its rate the least."""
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
    """Return what `choose` does, or `current` if that is nearly right."""
    in_longer_steps = fitting(link, (1 + _MARGIN) * step_seconds, bytes_for, fixed)
    fits = any(
        one.one_in == current.one_in and one.delay <= current.delay for one in in_longer_steps
    )
    if fits and harm(current) <= harm(choose(link, (1 - _MARGIN) * step_seconds, bytes_for, fixed)):
        return current
    return choose(link, step_seconds, bytes_for, fixed)


class Follower:
    """Lets an amount follow the timings of the steps.

    Args:
        fixed: the user's options; 0 leaves one open.
        bytes_for: returns the size of a message for a value of `one_in`.
        link: only its rate and its burst are measured again. An infinite rate is unknown.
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
        """The steps that were timed with this amount."""
        self._has_grown = False
        """Whether the last change has asked for more bytes or a shorter delay."""
        self._has_guessed = False
        """Whether it did so although the room for that was not certain."""
        self._failures = 0
        self._earlier_rate = 0.0
        """The bytes per second that the last change was chosen for."""

    def observe(self, timing: Timing) -> tuple[GatherCost, float] | None:
        """Note a step. If `amount` changes, return the link and the step that it is chosen for."""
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
        # While the messages grow, none has shown yet where the link ends.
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
        # A burst would make a larger message show another rate than the smaller one did.
        ratio = self._earlier_rate / self._link(timing).bytes_per_second
        return self._has_grown and 1 / _SAME_RATE_FACTOR < ratio < _SAME_RATE_FACTOR

    def _baseline_at(self, timing: Timing) -> Baseline:
        return Baseline(*timing, timing.step_seconds - work_seconds(timing, self.baseline))

    def _link(self, timing: Timing) -> GatherCost:
        link = explain(self.link, self._bytes_for(self.amount.one_in), timing.transfer_seconds)
        never_rests = timing.transfer_seconds >= work_seconds(timing, self.baseline)
        # A burst shows only on a link that rests, and only beside a known rate.
        if never_rests or math.isinf(self.link.bytes_per_second):
            return link._replace(burst_bytes=self.link.burst_bytes)
        return link

    def _wanted(self, timing: Timing) -> Amount:
        seconds = work_seconds(timing, self.baseline)
        return reconsider(self.amount, self._link(timing), seconds, self._bytes_for, self._fixed)

    def _direction(self, other: Amount) -> int:
        """Return 1 if `other` is less harmful than the amount, -1 if it is more so, or 0."""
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
        # The longer delay may be worth only the whole growth.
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
