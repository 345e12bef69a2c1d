"""Warn when a finished run's accuracy is no better than chance, and suggest a likely cause."""

from __future__ import annotations

import math

from arignote.config.settings import Settings

_FEW_STEPS = 50
_DIVERGED = 3.0
"""A loss this many times larger than a uniform guess's loss indicates divergence."""


def no_better_than_chance(
    settings: Settings, metrics: dict[str, float], chance: tuple[float, int] | None, steps: int
) -> str:
    """Return a warning with a likely cause if accuracy is at chance level, or else "".

    Args:
        chance: see `Task.chance`.
    """
    if chance is None or not math.isfinite(metrics.get("error", math.nan)):
        return ""
    (share, targets), accuracy = chance, 1 - metrics["error"]
    # Allow two standard deviations for luck, but cap the margin, which is huge for few targets.
    luck = 2 * math.sqrt(share * (1 - share) / targets)
    if accuracy > share + min(luck, (1 - share) / 4):
        return ""
    rate = settings.optimizer.learning_rate
    lower_rate = f"a learning rate (--lr) below {rate:g}"
    rule, workers = settings.run.rule, settings.launch.workers
    if steps < _FEW_STEPS:
        cause = f"The run had only {steps} step{'' if steps == 1 else 's'}, so train for longer."
    elif workers > 1 and rule.options.asynchronous:
        cause = f"The updates are probably too stale with {rule}, so try bsp or {lower_rate}."
    elif workers > 1 and rule.options.steps_apart > 1:
        cause = (
            "The workers' models are probably drifting apart, so try a shorter synchronization "
            f"period or {lower_rate}."
        )
    elif not metrics["loss"] < _DIVERGED * math.log(max(2, 1 / share)):
        cause = f"The loss has probably diverged, so try {lower_rate}."
    else:
        cause = (
            "Check the labels in the dataset summary printed at startup, or try a learning rate "
            f"(--lr) other than {rate:g}."
        )
    return (
        f"the accuracy of {accuracy:.1%} is no better than chance (always predicting the most "
        f"frequent class gives {share:.1%}). {cause}"
    )
