"""Choose the bit width with the lowest cost (`cost.py`), and find out whether `trickle` costs less.

After each *window* of backward passes, the tuner predicts the step time of every candidate. If
another bit width wins, a short window times it, and that timing corrects the prediction. A run
starts with 4 bits, so a slow network never has to carry 32. Windows grow while the choice holds.

All workers give `BitWidthTuner` the same timings, so they change the bit width in the same pass.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from arignote.drop_in.qsgd import cost
from arignote.drop_in.qsgd.step import MARGIN, MeasuredLink, Timing

BITS = (4, 8, 32)
LOW_BITS: tuple[float, ...] = 2, 1, 0.5
FIRST_LOOK = 2
"""Backward passes are expensive on a slow network, so `auto` first checks after this many."""
TRIAL_PASSES = 4
STEADY_PASSES = 32
_TIE = 1.01
"""Costs within this factor count as equal, and the more exact candidate wins."""
_NOISE = 0.05
"""A wait has changed if it has doubled or halved, and by at least this share of a step."""
_SIMILAR = 1.5
"""A compute time that has changed by this factor replaces the mean of the earlier windows."""
_LONGEST_MEMORY = 16
"""The timings of other bit widths and the measured bandwidth expire after this many windows."""


class BitWidthTuner:
    """Chooses the gradient bit width from the timings of recent backward passes.

    Args:
        fixed: the bit width that the user has set, if any.
        measure: a collective that measures the network. If None, any wait counts as network time.
        low_rank_hosts: the number of hosts if the tuner may ask for low-rank gradients, or else 0.

    Attributes:
        passes: how many passes the next window should cover.
        latest: the timing of the last window.
        settled: the timing that confirmed the bit width; None until then.
        is_waiting: whether the tuner stays at 4 bits until `offer` is called.
        exact_bits: the bits per element of an unquantized gradient.
    """

    def __init__(
        self,
        fixed: float | None = None,
        measure: Callable[[], MeasuredLink] | None = None,
        low_rank_hosts: int = 0,
    ) -> None:
        self._fixed, self.is_fixed = fixed, fixed is not None
        self._measure = measure
        self._link: MeasuredLink | None = None
        # Each host sends its factors to every other host.
        self._expected_sizes = {one: one / 8 * low_rank_hosts for one in LOW_BITS if low_rank_hosts}
        self.latest = Timing(0.0, 0.0)
        self._timed = 4.0, 1.0, 0.0
        """The bit width, the relative size and the coding time of the last window."""
        self.exact_bits = 32
        self.passes: float
        self.settled: Timing | None
        self._windows = self._lifetime = _LONGEST_MEMORY // 4
        """The windows until the timings expire. The first timings are the least typical."""
        self.withdraw()

    def withdraw(self) -> None:
        """Start over at 4 bits or the fixed bit width, and forget the last `offer`."""
        self._low_sizes: Mapping[float, float] | None = None
        self._overheads: dict[float, float] = {}
        """The seconds that each timed bit width has added to a step, without the slowdown."""
        self._factoring = 0.0, 1.0
        """The coding time and the relative size of the last low-rank width that was timed."""
        self._computing = {False: (0.0, 0), True: (0.0, 0)}
        """The mean compute time and its number of passes, without and with low-rank gradients."""
        self._low_slowdown = 0.0
        """The compute time that low-rank gradients add on a GPU, where they use a side stream."""
        self._kept: float = BITS[-1]
        """The last bit width that a timing has confirmed."""
        self._is_due = False
        self._try(max(self._fixed or 4, 4))
        self.is_waiting = self._fixed in LOW_BITS
        if self.is_waiting:
            self.passes = math.inf

    def _try(self, bits: float) -> None:
        self.bits = bits
        self.passes, self.settled = TRIAL_PASSES, None

    @property
    def quantized_bits(self) -> int:
        """The bit width of those gradients that are not sent as low-rank factors."""
        return int(max(self.bits, BITS[0]))

    @property
    def _slowdown(self) -> float:
        """The part of the last window's overhead that is not part of the wait."""
        return self._low_slowdown if self._timed[0] < 4 else 0.0

    @property
    def bytes_per_second(self) -> float | None:
        """The bandwidth of the network, or None if it has not been measured."""
        return self._link.bytes_per_second if self._link else None

    def can_use(self, sizes: Mapping[float, float]) -> bool:
        """Return whether `sizes` has a low-rank width that the tuner may choose."""
        return self._fixed in sizes if self.is_fixed else bool(sizes)

    def offer(self, sizes: Mapping[float, float]) -> bool:
        """Allow the low-rank widths in `sizes`, and return whether a new window must begin.

        Args:
            sizes: the bytes that each width sends, divided by the bytes at 4 bits.
        """
        self._low_sizes, was_waiting, self.is_waiting = sizes, self.is_waiting, False
        if self._kept < 4 and self._kept not in sizes:
            self._kept = 4
        if self._fixed is not None:
            self._try(self._fixed if self._fixed in sizes else 4)
        elif was_waiting:
            self._choose({})
        return was_waiting

    def observe(self, timing: Timing) -> None:
        """Record the timing of a window, for the next `choose`. All ranks must call this."""
        if (settled := self.settled) is not None:
            self._windows -= 1
            short, long = sorted((timing.on(self._link).wait, settled.wait))
            has_changed = long - short > max(short, _NOISE * timing.step)
            if has_changed or (self._windows <= 0 and self.bits < BITS[-1]):
                self._link = self.settled = None
                self._overheads, self._factoring = {}, (0.0, 1.0)
                self._windows = self._lifetime = min(2 * self._lifetime, _LONGEST_MEMORY)
        self._link = self._link or (self._measure() if self._measure else None)
        self.latest = timing = timing.on(self._link)
        if not timing.coding:
            self._update_slowdown(timing)
        # A wait that the network cannot explain may come from a GPU's codec, but not at 32 bits.
        wait = timing.wait if self.bits < BITS[-1] else timing.link
        self._overheads[self.bits] = wait
        coding = wait + self._low_slowdown * (self.bits < 4) - timing.link
        self._timed = self.bits, self._sizes({})[self.bits], coding
        if self.bits < 4:
            self._factoring = coding, self._timed[1]
        self._is_due = True

    def _update_slowdown(self, timing: Timing) -> None:
        """Compare the compute times with and without low-rank gradients.

        Compute times vary far more than waits, so a short window cannot tell two low-rank widths
        apart. They share one estimate, to which all recent windows contribute.
        """
        seconds, (mean, passes) = timing.step - timing.wait, self._computing[self.bits < 4]
        is_similar = max(seconds, mean) < _SIMILAR * min(seconds, mean)
        passes = min(passes, STEADY_PASSES) * is_similar + timing.passes
        self._computing[self.bits < 4] = mean + (seconds - mean) * timing.passes / passes, passes
        # After a long stay at one width, a difference may come from the batches.
        if timing.passes < STEADY_PASSES:
            self._low_slowdown = max(self._computing[True][0] - self._computing[False][0], 0.0)

    def trickle_pays(self, hosts: int, update_seconds: float | None = None) -> bool:
        """Return whether `trickle` clearly costs less than every bit width.

        Args:
            update_seconds: the time that `trickle` adds to a step, once it has been measured.
        """
        timing = self.latest
        if update_seconds is not None:  # The question is only whether it cancels an earlier gain.
            timing = timing._replace(passes=max(timing.passes, TRIAL_PASSES))
        saved = timing.wait if self._timed[0] == BITS[-1] else timing.coding + timing.link
        step = timing.step - saved - self._slowdown + (update_seconds or 0.0)
        expected = self._expected_sizes if self._low_sizes is None else {}
        costs = self._costs(expected).items()
        least = min(its * (1 + cost.FACTORING * (bits in expected)) for bits, its in costs)
        error = cost.relative_error(timing, is_lossy=True)
        return cost.of_trickle(step, hosts) < least * (1 - error)

    def choose(self, *, expects_trickle: bool = False) -> bool:
        """Act on the last `observe`, if that is still due, and return whether a window begins.

        Args:
            expects_trickle: whether `auto` may be about to switch, which makes it pointless to
                prepare low-rank gradients.
        """
        is_due, self._is_due = self._is_due, False
        if is_due and self.is_fixed:
            self.settled, self.passes = self.latest, math.inf
        elif is_due:
            is_open = self._low_sizes is None and not expects_trickle
            return self._choose(self._expected_sizes if is_open else {})
        return is_due

    def _choose(self, expected_sizes: Mapping[float, float]) -> bool:
        timing, costs = self.latest, self._costs(expected_sizes)
        best = max(bits for bits, its in costs.items() if its <= _TIE * min(costs.values()))
        error = cost.relative_error(timing, is_lossy=best < min(4, self._kept))
        if best > self._kept and best in self._overheads:
            # Noise must not undo an earlier choice between two widths that were both timed.
            best = best if costs[best] <= costs[self._kept] * (_TIE - error) else self._kept
        elif best < min(self.bits, self._kept) and costs[best] >= costs[self.bits] * (1 - error):
            best = min(self.bits, self._kept)
        if best in expected_sizes and self.bits == 4:
            self.is_waiting, self.passes, self.settled = True, math.inf, None
        elif timing.passes < TRIAL_PASSES and best >= 4:
            self.passes = TRIAL_PASSES
            return False
        elif best != self.bits:
            self._try(4 if best in expected_sizes else best)
        else:
            self.settled, self._kept = self.settled or timing, best
            self.passes = min(2 * timing.passes, STEADY_PASSES)
        return True

    def _sizes(self, expected_sizes: Mapping[float, float]) -> dict[float, float]:
        # Each block of quantized elements also has a scale.
        sizes: dict[float, float] = {32: self.exact_bits / 4.25, 8: 8.25 / 4.25, 4: 1.0}
        return sizes | dict(self._low_sizes or expected_sizes)

    def _costs(self, expected_sizes: Mapping[float, float]) -> dict[float, float]:
        """Return the cost of each bit width, as predicted from the last window."""
        timing, (timed, timed_size, coding) = self.latest, self._timed
        # All widths get the same compute time, because it varies with the batches.
        computing = max(timing.step - timing.wait - self._slowdown, 0.0)
        costs = {}
        for bits, size in self._sizes(expected_sizes).items():
            factor = size / timed_size
            link = cost.link_seconds(timing, factor)
            if self._link is not None:
                link = min(link, self._link.explains(factor * timing.sent_bytes))
            overhead = link + (coding if bits < BITS[-1] and timed >= 4 else 0.0)
            if bits < 4:
                factoring, its_size = self._factoring
                overhead = max(overhead, link + factoring * min(size / its_size, 1))
            if bits in self._overheads:
                # An old timing may promise more than the codec and the bandwidth can explain.
                least = timing.link - MARGIN * timing.transfer
                overhead = max(self._overheads[bits] + self._low_slowdown * (bits < 4), least)
            costs[bits] = (computing + overhead) * cost.STEPS_FOR_SAME_LOSS[bits]
        return costs
