"""Print qsgd's line with the chosen bits, the bytes of a step and the wait for them."""

from __future__ import annotations

import torch
from torch import Tensor

from arignote.base import control, wording
from arignote.comm.waiting import say
from arignote.unchanged.qsgd.choice import Choice
from arignote.unchanged.qsgd.code import BLOCK
from arignote.unchanged.qsgd.fastest import code_for
from arignote.unchanged.qsgd.route import Route

_LONG_WAIT = 1 / 3
"""If at least this share of a step waits, the line recommends the rule auto."""


class Report:
    """Lets the first worker of the group print a line whenever other bits have been chosen."""

    def __init__(self, name: str, route: Route) -> None:
        self._name = name
        self._route = route
        self._shown_bits = 0
        self._buckets: list[tuple[int, torch.dtype, torch.device]] = []

    def note(self, bucket: Tensor) -> None:
        """Count a bucket of the running pass, unless it is sparse."""
        if not bucket.is_sparse:
            self._buckets.append((bucket.numel(), bucket.dtype, bucket.device))

    def end_pass(self, choice: Choice) -> None:
        """Print the line if the choice has settled on other bits than the last line gave."""
        if choice.settled and choice.bits != self._shown_bits and self._route.rank == 0:
            self._shown_bits = choice.bits
            say(self._line(choice, choice.settled.share))
        self._buckets.clear()

    def _line(self, choice: Choice, share: float) -> str:
        bits, hosts = choice.bits, self._route.hosts
        sizes = self._size(bits), self._size(32)
        line = wording.gradients_travel(
            self._name, bits, sizes, hosts, share, is_fixed=choice.is_fixed
        )
        # Under auto, a line of its own has said why qsgd goes on.
        advises_auto = share >= _LONG_WAIT and not control.is_auto(control.running_rule())
        return wording.with_bits(line, bits, advises_auto=advises_auto)

    def _size(self, bits: int) -> str:
        """Return what a host sends in a step with `bits` bits, without padding."""
        message = sum(
            elements / BLOCK * code_for(bits, dtype, device).row_bytes
            for elements, dtype, device in self._buckets
        )
        hosts = self._route.hosts
        megabytes = message * 2 * (hosts - 1) / hosts / 1e6
        if megabytes < 0.01:
            return f"{1e3 * megabytes:.2g} kB"
        return f"{megabytes:,.0f} MB" if megabytes >= 10 else f"{megabytes:.2g} MB"
