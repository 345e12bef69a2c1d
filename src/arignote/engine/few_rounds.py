"""Advice for a run that has too few rounds for the options of diloco or sparseloco.

Their defaults come from papers that train for many thousands of steps. In a short run they may
end worse than one worker alone, and a shorter period with the same momentum ends worse still. The
numbers here come from small language models with AdamW, in runs of 100 to 5,000 steps. The
message of commit 0cb96afc has their losses, and tests/engine/test_few_rounds.py pins the advice.
"""

from __future__ import annotations

from arignote.base.errors import quantity
from arignote.config.rule_spec import RuleOptions
from arignote.rules.diloco import DiLoCoOptions, StreamingDiLoCoOptions
from arignote.rules.sparseloco import SparseLoCoOptions
from arignote.rules.two_level import TwoLevelOptions

_LEAST_STEPS = 20
"""A shorter run only tries whether the program works."""
_SHORT_RUN_STEPS = 1000
"""The length for which values are suggested if that of the run is not known."""
_MOMENTUM = 0.5
_OUTER_RATE = 0.7
_LONG_PERIOD = 500
"""The period of DiLoCo's paper, with which its momentum is known to work."""


def _across_hosts(options: RuleOptions) -> RuleOptions:
    """Return the options of the rule between the hosts, which is the outer one of two levels."""
    if isinstance(options, TwoLevelOptions):
        return options.outer.options
    return options


def _least_steps(options: DiLoCoOptions | SparseLoCoOptions) -> int:
    """Return the length of the shortest run that these options suit."""
    if isinstance(options, SparseLoCoOptions):
        return 200 * options.period
    # The momentum remembers this many rounds, and makes the outer step as many times longer.
    memory = 1 / (1 - options.outer_momentum)
    if options.period >= _LONG_PERIOD:
        return round(2.5 * memory * options.period)
    return round(2.5 * memory**2 * options.period)


def values_for(options: RuleOptions, steps: int) -> str:
    """Return the options to change for a run of `steps`, or an empty text if they suit it."""
    options = _across_hosts(options)
    if not isinstance(options, DiLoCoOptions | SparseLoCoOptions):
        return ""
    if not _LEAST_STEPS <= steps < _least_steps(options):
        return ""
    # Still shorter periods cost bytes, and gave no better loss.
    if isinstance(options, SparseLoCoOptions):
        period = max(4, steps // 400)
    else:
        period = max(10, steps // 100)
    period = min(period, steps // 10)
    if isinstance(options, StreamingDiLoCoOptions):
        # Its options require a step for each fragment, and a period that is longer than the delay.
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
    """Return the warning for a run of `steps`, or an empty text if the options suit it."""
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
    """Return the warning for a run of unknown length, unless the user has chosen the values."""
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
