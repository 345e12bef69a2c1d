"""Decide from two samples of the weights whether the script has replaced them between steps.

If the readings are equal, as after an EMA was swapped in and out again, nothing has happened.
Otherwise the change is a replacement, unless it is a part of the step. That is so if

- it clips the weights to two bounds,
- it is at most twice as large as the step, as every projection is,
- or the weights stay similar, and it follows the very first step or resembles recent changes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from arignote.replica.probe import Values
from arignote.rules.replaced import is_clipping

# No measurement set these thresholds. `test_edits.py` pins each, and HABITS in `test_replaced.py`
# and `test_rows.py` have the scripts that they must tell apart.
_SIMILAR = 0.7
"""Weights are similar if the cosine between them is larger than this."""
_RESEMBLING = 4
"""A change resembles a recent change if it is at most this many times as large."""
_FEW = 1 / 8
"""If a larger fraction of the rows' elements has changed, `judge` sees that in its samples."""
_LARGE = 0.25
"""A change of a row is large if it exceeds this fraction of the tensor's root mean square.

Pruning and clipping after each step only take back a part of that step, which is far smaller.
"""


def judge(
    old: Values,
    new: Values,
    lengths: Sequence[int],
    precisions: Sequence[float],
    steps: Sequence[Values],
    recent: float,
) -> tuple[list[bool], float]:
    """Return whether each tensor was replaced, and the size of the change for later comparisons.

    Args:
        steps: what each of the last steps has added to the elements.
        recent: the size of the largest recent change, or 0.
    """
    change = _sizes(new - old, lengths)
    is_changed = np.repeat(change > 0, lengths)
    if not change.any() or is_clipping(old[is_changed], new[is_changed]):
        return [False] * len(lengths), 0.0
    is_similar = _is_similar(old[is_changed], new[is_changed])
    limit: Any = _RESEMBLING * recent if is_similar else 0.0
    if len(steps) == 1 and is_similar:
        limit = np.inf
    elif steps:
        moves = np.array([_sizes(step, lengths) for step in steps])
        # A parameter that has hardly moved is measured by the others.
        moves = np.maximum(moves, moves.mean(1, keepdims=True))
        # The larger of two moves may come from an exchange, which only a regular change undoes.
        move = moves.max(0) if recent and is_similar else moves.min(0)
        limit = np.maximum(2 * move + precisions * _sizes(old, lengths), limit)
    is_replaced = change > limit
    if is_replaced.any() and not recent:
        # The script makes no regular changes, so the small ones belong to the replacement.
        is_replaced = change > 0
    size = float(change.max()) if steps and is_similar else 0.0
    return list(is_replaced), size


def _sizes(values: Values, lengths: Sequence[int]) -> Any:
    """Return the root mean square of each parameter's elements."""
    starts = np.cumsum([0, *lengths[:-1]])
    return np.sqrt(np.add.reduceat(values**2, starts) / lengths)


def _is_similar(old: Values, new: Values) -> bool:
    # The cosine is compared without a division, since either norm may be 0.
    norms = np.sqrt((old**2).sum() * (new**2).sum())
    return bool((old * new).sum() > _SIMILAR * norms)


def are_rows_set(old: torch.Tensor, new: torch.Tensor) -> bool:
    """Return whether a few rows of a tensor changed substantially, given samples of each row."""
    change = (new - old).abs()
    if change.count_nonzero() > _FEW * len(change):
        return False
    if not change.max() > _LARGE * old.square().mean().sqrt():
        return False
    # The first clipping of the weights may cut far, and still belongs to the step.
    return not is_clipping(old.cpu().numpy(), new.cpu().numpy())
