"""Start the training session of a wrapped module, configured from environment variables."""

from __future__ import annotations

import os
from typing import Any

from torch import nn

from arignote.base import rule_names
from arignote.base.rule_names import rule_option
from arignote.config.exchange_spec import exchange_spec
from arignote.config.rule_spec import RuleSpec
from arignote.drop_in.groups import process_group
from arignote.drop_in.unsupported import refuse
from arignote.session.entry_point import Advice, Choices
from arignote.session.session import Session
from arignote.session.start import start_session


def exchanges_weights(rule: RuleSpec) -> bool:
    """Return whether a rule exchanges weights, using only its spec instead of an instance."""
    return rule.type.exchanges_weights is not False and rule.options.carries != "gradients"


def session_for(module: nn.Module, call: str, rule: RuleSpec, **options: Any) -> Session:
    """Start a session with DDP semantics for `module`, passing `options` to `start_session`."""
    exchange = exchange_spec(os.environ.get(rule_names.EXCHANGE_VARIABLE) or "auto")
    if rule.options.asynchronous:
        refuse(f"their own data loader with the asynchronous rule {rule.name}")
    plain = (
        "FSDP keeps only one copy of each weight"
        if "peers" in options
        else "DDP does not check for this"
    )
    advice = Advice(
        start=call,
        rule_option=rule_option(rule_names.AUTO_RULE),
        mean_of_loss="an all_reduce of the loss",
        sharding="a DistributedSampler with the global rank (not LOCAL_RANK)",
        rank="rank",
        without_drift_check=f"without {rule_option()}, {plain}",
    )
    choices = Choices(
        advice, weighs_gradients=False, averages_buffers=False, names_optimizers=False
    )
    seconds = process_group.timeout.total_seconds()
    return start_session(module, (), rule, exchange, choices, timeout_seconds=seconds, **options)
