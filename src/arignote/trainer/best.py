"""Compare validation results to choose the best checkpoint."""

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
"""Words that may reverse a metric's direction (`neg_f1`) or may not (`recall_negative`)."""
_OF_SCORES = ("error", "error_top5", "accuracy")
"""The built-in metrics that are NaN if the model's outputs are not class scores."""


def is_higher_better(name: str) -> bool | None:
    """Infer from a metric's name whether higher is better. Return None for unknown names.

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
    """Compares validation results by the metric `name`.

    Args:
        higher_is_better: None to infer the direction from the name.
    """

    def __init__(self, name: str, higher_is_better: bool | None, warn: Callable[[str], None]):
        self._name, self._warn = name, warn
        self._higher = is_higher_better(name) if higher_is_better is None else higher_is_better

    def metric_in(self, validation: Mapping[str, float]) -> str:
        """Return the name of the metric to compare, falling back to the loss if it is missing."""
        name = self._name
        known = [n for n, value in validation.items() if n not in _OF_SCORES or value == value]
        if name not in known:
            # Do not warn about the default, which also applies to models that are not classifiers.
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
        """Return whether `value` improves on `best`, which is NaN if there is no result yet."""
        if not math.isfinite(value):
            return False
        if math.isnan(best):
            return True
        return value > best if self._higher and metric == self._name else value < best
