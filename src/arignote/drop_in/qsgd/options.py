"""Parse and validate the options of the `qsgd` and `auto` rules."""

from __future__ import annotations

from typing import Literal

from arignote.base.errors import UserError
from arignote.base.rule_names import AUTO_RULE
from arignote.config.exchange_spec import AUTO
from arignote.config.spec import Options, parse_options, parse_spec


class QsgdOptions(Options):
    """The options of `qsgd`."""

    bits: Literal["auto", "32", "8", "4"] = "auto"
    """The number of bits per gradient value that is sent between hosts. With 32, the gradients are
    not quantized. `auto` chooses the highest precision that does not noticeably slow down training.
    Set a fixed number if you need exactly reproducible runs."""


class AutoOptions(Options):
    """The `auto` rule has no options. To set options, select `qsgd` or `trickle` directly."""


def checked_options(rule: str, exchange: str | None) -> QsgdOptions:
    """Parse a `qsgd` or `auto` rule string and return the `qsgd` options.

    Raises:
        UserError: an option is invalid, or an exchange strategy is also selected.
    """
    spec = parse_spec(rule)
    if spec.name == AUTO_RULE and (spec.arguments or spec.options):
        raise UserError(
            f"the auto rule does not take options, but got {rule!r}. Remove the options, or use "
            "them with the qsgd or trickle rule."
        )
    options = parse_options(QsgdOptions, spec, "rule qsgd")
    if exchange and exchange != AUTO:
        raise UserError(
            f"the {spec.name} rule handles communication itself, so it cannot be combined with the "
            f"exchange strategy {exchange}. Remove the exchange setting, or use the bsp rule."
        )
    return options
