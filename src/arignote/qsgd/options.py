"""The options of qsgd, and what it does not go with."""

from __future__ import annotations

from typing import Literal

from arignote.base.errors import UserError
from arignote.config.exchange_spec import AUTO
from arignote.config.spec import Options, parse_options, parse_spec


class QsgdOptions(Options):
    """The options of `qsgd`."""

    bits: Literal["auto", "32", "8", "4"] = "auto"
    """The bits of each gradient between the hosts; 32 sends the gradients as they are. `auto`
    takes the most with which the steps hardly wait. With a number, a run repeats exactly."""


def checked_options(rule: str, exchange: str | None, shares: str | None) -> QsgdOptions:
    """Return the options in the text of the rule.

    Raises:
        UserError: an option is wrong, or the run has an exchange or shares.
    """
    options = parse_options(QsgdOptions, parse_spec(rule), "rule qsgd")
    if exchange and exchange != AUTO:
        raise UserError(
            f"qsgd has its own messages, but the exchange is {exchange}: leave that out, or use "
            "the rule bsp"
        )
    if shares:
        raise UserError(
            f"qsgd weighs all workers alike, as DDP does, but the shares are {shares}: leave them "
            "out, or use the rule bsp or trickle"
        )
    return options
