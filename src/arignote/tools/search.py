"""Tune the learning rate and synchronization period with Optuna for `arignote compare --trials`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from importlib.util import find_spec

from arignote.base.errors import UserError
from arignote.config.rule_spec import RuleSpec
from arignote.config.spec import parse_spec

_FACTOR = 4
"""The search range extends from value / _FACTOR to value * _FACTOR."""
_RANDOM_TRIALS = 3
"""The number of random trials at the start. Optuna's default of ten is for longer searches."""


def require_optuna() -> None:
    """Raise a UserError if Optuna is not installed."""
    if find_spec("optuna") is None:
        raise UserError("--trials requires Optuna. Install it with `pip install optuna`.")


def search(
    rule: RuleSpec, rates: Sequence[float], trials: int, cost: Callable[[str, str], float]
) -> tuple[str, str]:
    """Run `trials` trials, and return the rule and the learning rate with the lowest `cost`.

    The first trial uses `rule` and `rates[0]`. The sampler is seeded, so a restarted search repeats
    the same trials and can reuse their runs.

    Args:
        rates: the learning rates that span the search range. A single rate is its center.
    """
    import optuna

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    sampler = optuna.samplers.TPESampler(seed=0, n_startup_trials=_RANDOM_TRIALS)
    study = optuna.create_study(sampler=sampler)
    margin = _FACTOR if len(rates) == 1 else 1
    # For a two-level rule, only the period of the outer level is searched.
    periodic: RuleSpec = getattr(rule.options, "outer", rule)
    period = getattr(periodic.options, "period", 0)
    # A period of streaming-diloco must be long enough for its fragments and its delay.
    needed = getattr(periodic.options, "fragments", 1), getattr(periodic.options, "delay", 0) + 1
    shortest = max(-(-period // _FACTOR), *needed)
    study.enqueue_trial({"rate": rates[0], "period": period})
    tried: list[tuple[str, str]] = []
    for _ in range(trials):
        trial, text = study.ask(), str(rule)
        rate = trial.suggest_float("rate", min(rates) / margin, max(rates) * margin, log=True)
        if period:
            steps = trial.suggest_int("period", shortest, period * _FACTOR, log=True)
            spec = parse_spec(str(periodic))
            changed = replace(spec, options={**spec.options, "period": str(steps)})
            text = f"{text.removesuffix(str(periodic))}{changed}"
        tried.append((text, f"{rate:.3g}" if tried else str(rate)))
        study.tell(trial, cost(*tried[-1]))
    return tried[study.best_trial.number]
