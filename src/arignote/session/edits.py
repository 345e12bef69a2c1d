"""Decide from two samples of the weights whether the script has replaced them between steps.

If the samples are equal, for example after EMA weights were swapped in and out, nothing happened.
Any other change counts as a replacement, unless it looks like part of the optimizer step:

- it clips the weights to two bounds,
- it is at most twice as large as the step, which holds for any projection,
- or the weights stay similar, and it follows the very first step or resembles recent changes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from arignote.replica.probe import Values
from arignote.rules.replaced import is_clipping

# These thresholds are heuristics. `test_edits.py` tests each one, and HABITS in `test_replaced.py`
# and `test_rows.py` lists the scripts that they must distinguish.
_SIMILAR = 0.7
"""Weights are similar if the cosine between them is larger than this."""
_RESEMBLING = 4
"""A change resembles a recent change if it is at most this many times as large."""
_FEW = 1 / 8
"""Changes to a larger fraction of the elements are left to `judge`, whose sample detects them."""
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
        steps: the change that each of the last optimizer steps made to the sampled elements.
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
        # For a parameter that has barely moved, use the mean movement of all parameters.
        moves = np.maximum(moves, moves.mean(1, keepdims=True))
        # The larger move may come from an exchange, so allow it only for recurring changes.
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
