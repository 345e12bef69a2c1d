"""Track the active synchronization rule: the user's choice, or the rule that `auto` switched to."""

from __future__ import annotations

import os

RULE_VARIABLE = "ARIGNOTE_RULE"
"""The environment variable with the rule that synchronizes a script's DDP modules."""
QSGD = "qsgd"
"""The gradient quantization rule, which keeps PyTorch's DDP reducer in place."""
AUTO_RULE = "auto"
"""The rule that starts as `qsgd` and switches to `trickle` if the network is still the
bottleneck."""
EXCHANGE_VARIABLE = "ARIGNOTE_EXCHANGE"
"""The environment variable with the rule's exchange setting."""
_handed_over_to = ""
_has_gone_back = False


def running_rule() -> str | None:
    """Return the active rule: `ARIGNOTE_RULE`, or the rule that `auto` has switched to."""
    return os.environ.get(RULE_VARIABLE) if _has_gone_back else rule_of_sessions()


def rule_of_sessions() -> str | None:
    """Return the rule that `auto` last switched to, or the user's rule if it never switched.

    Unlike `running_rule`, this is not affected by `go_back`.
    """
    return _handed_over_to or os.environ.get(RULE_VARIABLE)


def hand_over_to(rule: str) -> None:
    """Record a switch to `rule` without changing `ARIGNOTE_RULE`, which subprocesses inherit."""
    global _handed_over_to, _has_gone_back
    _handed_over_to, _has_gone_back = rule, False


def go_back() -> None:
    """Make `auto` the active rule again for models that are wrapped from now on."""
    global _has_gone_back
    _has_gone_back = True


def has_handed_over() -> bool:
    """Return whether `auto` has switched to another rule that is still active."""
    return bool(_handed_over_to) and not _has_gone_back


def is_chosen_by_auto() -> bool:
    """Return whether the user has selected `auto`, whichever rule is running now."""
    return is_auto(os.environ.get(RULE_VARIABLE))


def has_our_launcher() -> bool:
    """Return whether `arignote run` has started the script."""
    return "ARIGNOTE_STARTED" in os.environ


def rule_option(rule: str = "") -> str:
    """Return the `--rule` flag or environment variable setting that selects `rule`.

    Without `rule`, return only the name of the flag or the environment variable.
    """
    if has_our_launcher():
        return f"--rule {rule}".strip()
    return f"{RULE_VARIABLE}={rule}" if rule else RULE_VARIABLE


def is_qsgd(rule: str | None) -> bool:
    """Return whether a rule specification selects `qsgd`, or `auto`, which starts as `qsgd`."""
    return rule_name(rule) in (QSGD, AUTO_RULE)


def is_auto(rule: str | None) -> bool:
    """Return whether a rule specification selects `auto`."""
    return rule_name(rule) == AUTO_RULE


def rule_name(rule: str | None) -> str:
    """Return the name in a rule specification, such as `qsgd` for `qsgd:bits=8`."""
    return (rule or "").partition(":")[0].strip()
