"""The coefficients s, k and c of the formula in `__init__.py`, and what they are estimated from."""

from __future__ import annotations

import math
from collections.abc import Sequence

from arignote.base.lazy import torch
from arignote.rules.trickle.code import Coefficients


def coefficients_for(one_in: int, stretch: float, disagreement: float) -> Coefficients:
    """Return s, k and c. The constants come from a search with a small GPT."""
    root = math.sqrt(one_in)
    residual_decay = 0.4 / root * min(1.0, 2 * disagreement) ** 2
    overshoot = max(1.0, 2 - 2 / root)
    return Coefficients(stretch, residual_decay, overshoot)


def stretch_for(steps: torch.Tensor, shares: Sequence[float]) -> float:
    """Return sqrt(r) for some elements of each sender's step, of shape (senders, elements)."""
    values = steps.double()
    weights = torch.tensor(shares, dtype=torch.float64, device="cpu")
    mean_square = float((values.square().sum(1) * weights).sum())
    if not 0 < mean_square < math.inf:
        return 1.0
    square_of_mean = float((values * weights[:, None]).sum(0).square().sum())
    # Steps that oppose each other count as independent noise, which bounds the stretch.
    square_of_noise = mean_square * float(weights.square().sum())
    return math.sqrt(mean_square / max(square_of_mean, square_of_noise))


def disagreement_for(stretch: float, shares: Sequence[float]) -> float:
    """Return a for the result of `stretch_for`: 0 for equal steps, and 1 for pure noise."""
    ratio_of_noise = 1 / sum(share**2 for share in shares)
    return (stretch**2 - 1) / (ratio_of_noise - 1)
