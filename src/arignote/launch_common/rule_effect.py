"""Check, after a script has finished, that the selected `--rule` was actually used for training."""

from __future__ import annotations

from collections.abc import Mapping

from arignote.base import wording
from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.errors import UserError
from arignote.base.rule_names import RULE_VARIABLE
from arignote.config.shares import as_likely_cause


def check_rule_had_effect(
    variables: Mapping[str, str],
    *,
    has_trained: bool,
    has_divided: bool,
    weights_agree: bool | None,
) -> None:
    """Raise a UserError if the script exited successfully but the rule had no effect.

    Args:
        weights_agree: None unless the script has exchanged tensors itself.
    """
    if not (rule := variables.get(RULE_VARIABLE)) or has_trained or weights_agree:
        return
    if weights_agree is not None:
        raise UserError(wording.own_exchange_has_failed(rule))
    if has_divided:
        shares = as_likely_cause(f"--shares {variables.get(SHARES_VARIABLE, '')}")
        raise UserError(f"the script did not train any DistributedDataParallel module. {shares}")
    raise UserError(wording.rule_had_no_effect(rule))
