"""Which rule runs an unchanged script: the one that the user has named, or auto's next one."""

from __future__ import annotations

import os

RULE_VARIABLE = "ARIGNOTE_RULE"
"""It names the rule that takes over the exchange of a script's DistributedDataParallel modules."""
QSGD = "qsgd"
"""The rule that leaves torch's reducer in place, and so only serves such modules."""
AUTO_RULE = "auto"
"""The rule that begins as qsgd, and hands over to trickle if the steps still wait long."""
EXCHANGE_VARIABLE = "ARIGNOTE_EXCHANGE"
"""It names the exchange of that rule."""
_handed_over_to = ""
_has_gone_back = False


def running_rule() -> str | None:
    """Return the rule that the variable names, or the one to which auto has handed over."""
    return os.environ.get(RULE_VARIABLE) if _has_gone_back else rule_of_sessions()


def rule_of_sessions() -> str | None:
    """Return the `running_rule`, as it was before any `go_back`."""
    return _handed_over_to or os.environ.get(RULE_VARIABLE)


def hand_over_to(rule: str) -> None:
    """Change the `running_rule`. The variable stays, because child processes inherit it."""
    global _handed_over_to, _has_gone_back
    _handed_over_to, _has_gone_back = rule, False


def go_back() -> None:
    """Let auto be the `running_rule` again, for the wrappers that are built from now on."""
    global _has_gone_back
    _has_gone_back = True


def has_handed_over() -> bool:
    """Return whether the `running_rule` is one to which auto has handed over."""
    return bool(_handed_over_to) and not _has_gone_back


def is_qsgd(rule: str | None) -> bool:
    """Return whether the text of a rule names qsgd, or auto, which begins as qsgd."""
    return rule_name(rule) in (QSGD, AUTO_RULE)


def is_auto(rule: str | None) -> bool:
    """Return whether the text of a rule names auto."""
    return rule_name(rule) == AUTO_RULE


def rule_name(rule: str | None) -> str:
    """Return the text of a registered rule without its options."""
    return (rule or "").partition(":")[0].strip()
