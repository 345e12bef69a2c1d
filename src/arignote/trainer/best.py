"""Which of two validations is the better one."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping

_LOWER = re.compile(
    r"loss|err|errors?|mae|mape|r?mse|nll|perplexity|ppl|wer|cer|ece|brier|fid|dist|distance"
)
_HIGHER = re.compile(
    r"acc|accuracy|f1|f1score|fscore|fbeta|auc|auroc|auprc|precision|recall|specificity|m?ap|m?iou"
    r"|dice|jaccard|r2|bleu|rouge[a-z]*|psnr|ssim|mcc|kappa|pearsonr?|spearmanr?|corr|correlation"
    r"|ndcg|mrr|reward"
)
_TURNED = re.compile(r"neg|negated|negative|minus|inv|inverse|drop|gap")
"""These may turn a metric around, as in `neg_f1`, or may not, as in `recall_negative`."""
_OF_SCORES = ("error", "error_top5", "accuracy")
"""The built-in metrics that are NaN for a model whose outputs are no class scores."""


def is_higher_better(name: str) -> bool | None:
    """Return the direction of a metric with a common name, and None for other names.

    >>> [is_higher_better(name) for name in ("val_f1", "mAP@50", "dice_loss", "neg_f1", "score")]
    [True, True, False, None, None]
    """
    words = re.findall(r"[a-z0-9]+", name.lower())
    words += [word.rstrip("0123456789") for word in words]
    if any(map(_TURNED.fullmatch, words)) or re.match(r"1?\s*-", name):
        return None
    if any(map(_LOWER.fullmatch, words)):
        return False
    return True if any(map(_HIGHER.fullmatch, words)) else None


class Ranking:
    """Ranks validations by the metric `name`.

    Args:
        higher_is_better: None if the name is to tell.
    """

    def __init__(self, name: str, higher_is_better: bool | None, warn: Callable[[str], None]):
        self._name, self._warn = name, warn
        self._higher = is_higher_better(name) if higher_is_better is None else higher_is_better

    def metric_in(self, validation: Mapping[str, float]) -> str:
        """Return the metric that decides: the loss, if the validation lacks the chosen one."""
        name = self._name
        known = [n for n, value in validation.items() if n not in _OF_SCORES or value == value]
        if name not in known:
            # The default also serves models that classify nothing.
            if name != "error":
                self._warn(
                    f"best_by = {name!r} is not a metric of this model, so the best checkpoint is "
                    f"chosen by the lowest loss. Set best_by to one of: {', '.join(known)}"
                )
            return "loss"
        if self._higher is None:
            self._warn(
                f"assuming that a lower {name!r} is better when choosing the best checkpoint. If "
                "higher is better, set higher_is_better = True next to best_by in your model. "
                "Otherwise, set it to False to silence this warning."
            )
        return name

    def is_better(self, metric: str, value: float, best: float) -> bool:
        """Return whether `value` of `metric` beats `best`, which is NaN before the first."""
        if not math.isfinite(value):
            return False
        if math.isnan(best):
            return True
        return value > best if self._higher and metric == self._name else value < best
