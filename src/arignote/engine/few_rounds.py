"""Warn when a run is too short for its DiLoCo or SparseLoCo synchronization settings.

Their defaults come from papers that train for many thousands of steps. A short run with those
defaults may reach a higher loss than a single worker, and shortening the period without lowering
the momentum makes it worse. The numbers here come from small language models with AdamW, in runs of
100 to 5,000 steps. The message of commit 0cb96afc has their losses, and
tests/engine/test_few_rounds.py pins the advice.
"""

from __future__ import annotations

from arignote.base.errors import quantity
from arignote.config.rule_spec import RuleOptions
from arignote.rules.diloco import DiLoCoOptions, StreamingDiLoCoOptions
from arignote.rules.sparseloco import SparseLoCoOptions
from arignote.rules.two_level import TwoLevelOptions

_LEAST_STEPS = 20
"""Shorter runs are assumed to be smoke tests, and get no warning."""
_SHORT_RUN_STEPS = 1000
"""The number of steps to base suggestions on if the length of the run is unknown."""
_MOMENTUM = 0.5
_OUTER_RATE = 0.7
_LONG_PERIOD = 500
"""The period of DiLoCo's paper, with which its momentum is known to work."""


def _across_hosts(options: RuleOptions) -> RuleOptions:
    """Return the options of the rule used between hosts (the outer rule of a two-level rule)."""
    if isinstance(options, TwoLevelOptions):
        return options.outer.options
    return options


def _least_steps(options: DiLoCoOptions | SparseLoCoOptions) -> int:
    """Return the minimum number of training steps for which these options work well."""
    if isinstance(options, SparseLoCoOptions):
        return 200 * options.period
    # Momentum averages over this many rounds, and scales the outer step by the same factor.
    memory = 1 / (1 - options.outer_momentum)
    if options.period >= _LONG_PERIOD:
        return round(2.5 * memory * options.period)
    return round(2.5 * memory**2 * options.period)


def values_for(options: RuleOptions, steps: int) -> str:
    """Return suggested rule options for a run of `steps` steps, or "" if no change is needed."""
    options = _across_hosts(options)
    if not isinstance(options, DiLoCoOptions | SparseLoCoOptions):
        return ""
    if not _LEAST_STEPS <= steps < _least_steps(options):
        return ""
    # Even shorter periods send more data, and did not improve the loss.
    if isinstance(options, SparseLoCoOptions):
        period = max(4, steps // 400)
    else:
        period = max(10, steps // 100)
    period = min(period, steps // 10)
    if isinstance(options, StreamingDiLoCoOptions):
        # Streaming DiLoCo needs one step per fragment, and a period longer than the delay.
        period = max(period, options.fragments, options.delay + 1)
    values = []
    if period < options.period:
        values.append(f"period={period}")
    if isinstance(options, DiLoCoOptions) and options.outer_momentum > _MOMENTUM:
        values.append(f"outer_momentum={_MOMENTUM}")
        if options.outer_learning_rate != _OUTER_RATE:
            values.append(f"outer_learning_rate={_OUTER_RATE}")
    return ",".join(values)


def too_few_rounds(options: RuleOptions, steps: int) -> str:
    """Return a warning if a run of `steps` steps would synchronize too rarely, or else ""."""
    values = values_for(options, steps)
    if not values:
        return ""
    options = _across_hosts(options)
    rounds = quantity(steps // int(options.steps_apart), "round")
    return (
        f"with {_chosen(options)}, this run of {steps:,} steps synchronizes in only {rounds}, so "
        f"the model may not learn any more than it would on a single worker. Set {values} in the "
        "rule's options to synchronize more often."
    )


def defaults_need_long_run(options: RuleOptions) -> str:
    """Return a warning that the rule's defaults need a long run, or "" if that does not apply."""
    options = _across_hosts(options)
    if not isinstance(options, DiLoCoOptions | SparseLoCoOptions):
        return ""
    decisive = "outer_momentum" if isinstance(options, DiLoCoOptions) else "period"
    values = values_for(options, _SHORT_RUN_STEPS)
    if decisive in options.model_fields_set or not values:
        return ""
    return (
        f"with {_chosen(options)}, a run shorter than {_least_steps(options):,} steps "
        "synchronizes so rarely that the model may not learn any more than it would on a single "
        f"worker. For a run of {_SHORT_RUN_STEPS:,} steps, set {values} in the rule's options."
    )


def _chosen(options: RuleOptions) -> str:
    period = f"period={options.steps_apart:.0f}"
    if isinstance(options, DiLoCoOptions):
        return f"{period} and outer_momentum={options.outer_momentum:g}"
    return period
