"""The weight decay of the next step, which `trickle` keeps out of the stretch and the residual.

All workers shrink their weights alike, so the rule shrinks the common weights too, and need not
send that part of a step. The rates here are only a prediction. If an optimizer does something
else, the difference counts as a part of its step.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from arignote.base.lazy import torch

_DECOUPLED = re.compile("AdamW|Adafactor|Muon|Lion|SOAP")
"""Optimizers with these names multiply the weights by 1 - lr * weight_decay."""


def decay_rates(
    optimizers: Sequence[torch.optim.Optimizer], parameters: Sequence[torch.Tensor]
) -> list[float]:
    """Return the fraction that the next step takes from each of `parameters`."""
    rates: dict[int, float] = {}
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            rate = rate_of(optimizer, group)
            for parameter in group["params"]:
                # Optimizers leave a parameter without a gradient as it is.
                if parameter.grad is not None:
                    rates[id(parameter)] = rate
    return [rates.get(id(tensor), 0.0) for tensor in parameters]


def is_decoupled(optimizer: torch.optim.Optimizer, group: Mapping[str, Any]) -> bool:
    """Return whether the decay of a parameter group is known to stay out of the gradient."""
    is_named = any(_DECOUPLED.search(kind.__name__) for kind in type(optimizer).__mro__)
    return is_named or bool(group.get("decoupled_weight_decay"))


def rate_of(optimizer: torch.optim.Optimizer, group: Mapping[str, Any]) -> float:
    """Return the fraction that weight decay takes from a parameter group, or 0 if it is unknown."""
    if not group.get("weight_decay") or group.get("lr") is None:
        return 0.0
    rate = float(group["lr"]) * float(group["weight_decay"])
    if is_decoupled(optimizer, group):
        return rate
    if not isinstance(optimizer, torch.optim.SGD):
        # Adam and its like normalize the decay together with the gradient.
        return 0.0
    momentum = float(group["momentum"])
    if 0 < momentum < 1:
        # The decay adds up in the momentum buffer, to this limit.
        return rate * (1 - float(group["dampening"])) / (1 - momentum)
    return rate
