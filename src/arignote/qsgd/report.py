"""The line that gives the bits, the bytes and the wait."""

from __future__ import annotations

from arignote.base.internals.reducer import Wrapper
from arignote.comm.waiting import say
from arignote.qsgd.choice import Choice
from arignote.qsgd.code import BLOCK
from arignote.qsgd.fastest import code_for
from arignote.qsgd.route import Route

_LONG_WAIT = 1 / 3
"""From this share of a step on, the line says what would help."""


class Report:
    """Lets the first worker of the group print a line whenever other bits have been chosen."""

    def __init__(self, wrapper: Wrapper, route: Route) -> None:
        self._wrapper = wrapper
        self._route = route
        self._shown_bits = 0

    def show(self, choice: Choice) -> None:
        """Print the line, if it is due."""
        if self._route.rank or choice.settled is None or choice.bits == self._shown_bits:
            return
        self._shown_bits = bits = choice.bits
        share = choice.settled.share
        what = "as they are" if bits == 32 else f"in {bits} bits"
        size = _megabytes(self._bytes(bits))
        if bits < 32:
            size += f" instead of {_megabytes(self._bytes(32))}"
        line = (
            f"qsgd sends the gradients of {self._wrapper.name} {what}: {size} from each of "
            f"{self._route.hosts} hosts in a step, and {share:.0%} of a step waits for them"
        )
        if share >= _LONG_WAIT:
            line += "; the rule trickle would hide that, but lets the workers' weights differ"
        say(line)

    def _bytes(self, bits: int) -> float:
        """Return what a host sends for the dense gradients, without padding."""
        message = sum(
            one.numel() / BLOCK * code_for(bits, one.dtype, one.device).row_bytes
            for one in self._wrapper.dense_parameters()
        )
        hosts = self._route.hosts
        return message * 2 * (hosts - 1) / hosts


def _megabytes(size: float) -> str:
    return f"{size / 1e6:,.0f} MB" if size >= 1e7 else f"{size / 1e6:.2g} MB"
