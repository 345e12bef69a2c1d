"""Warn if the script's own collectives send enough data to cancel out the rule's savings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from arignote.base.log import logger
from arignote.drop_in.unsupported import equal_weights_rule

# These three thresholds are heuristics.
_PART = 0.5
"""If collectives send this fraction of the gradients' bytes, the rule saves at most half."""
_LEAST_BYTES = 1000
"""Less traffic fits in one packet and is ignored, even if a tiny model's gradients are smaller."""
_HEAVY_STEPS = 8
"""Evaluate the mean after this many high-traffic steps, so that one validation does not warn."""


class Volume:
    """Tracks the bytes that the script's collectives send per step, and warns once if excessive.

    Attributes:
        is_watching: only worker 0 watches, and only under a rule that sends no gradients.
    """

    def __init__(self) -> None:
        self.is_watching = False
        self._has_reported = False
        self._module = 0
        self._of_step: Counter[str] = Counter()
        """The bytes of the current step, by call site."""
        self._total: Counter[str] = Counter()
        self._handing_over: set[str] = set()
        """The call sites whose collectives are not reductions."""
        self._steps = 0
        """The number of steps since the first step with heavy traffic."""
        self._heavy_steps = 0

    def note(self, place: str, size_bytes: int, *, is_sum: bool) -> None:
        """Count the bytes of a collective that communicates between hosts."""
        self._of_step[place] += size_bytes
        if not is_sum:
            self._handing_over.add(place)

    def after_step(self, module: int, gradient_bytes: Callable[[], int], *, is_first: bool) -> None:
        """End a step, and warn if recent traffic averages at least half the gradient size."""
        if module < self._module:
            return
        self._module = module
        if self._steps:
            self._steps += 1
        if not self._of_step:
            return
        of_step, self._of_step = self._of_step, Counter()
        if is_first or self._has_reported or of_step.total() < _LEAST_BYTES:
            return
        gradients = gradient_bytes()
        if of_step.total() < _PART * gradients:
            return
        self._steps = self._steps or 1
        self._heavy_steps += 1
        self._total += of_step
        if self._heavy_steps < _HEAVY_STEPS:
            return
        carried = self._total.total() // self._steps
        if carried >= _PART * gradients:
            self._has_reported = True
            logger.warning(self._line(carried, gradients))
        self._total.clear()
        self._steps = self._heavy_steps = 0

    def _line(self, carried: int, gradients: int) -> str:
        from arignote.exchange.base import size_text

        places = [place for place, _ in self._total.most_common(2)]
        traffic_warning = (
            f"the script's own collective calls send {size_text(carried)} per step, mostly in "
            f"{' and '.join(places)}. The rule cannot reduce this traffic, because it only applies "
            f"to the {size_text(gradients)} of gradients."
        )
        if self._handing_over.isdisjoint(places):
            return f"{traffic_warning} If these calls average gradients or weights, remove them."
        return (
            f"{traffic_warning} Try to send less data. If these calls distribute weights that only "
            "one worker updates, those weights learn only from that worker's samples. In that "
            f"case, use {equal_weights_rule()} instead."
        )
