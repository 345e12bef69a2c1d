"""Predict the optimizer's weight decay, so that `trickle` neither scales nor sends it.

Weight decay shrinks all workers' weights equally, so the rule applies it directly to the global
weights instead of sending it. The rates here are only a prediction. If an optimizer does something
else, the difference counts as part of its update.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from itertools import repeat
from operator import attrgetter, is_
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from arignote.replica.groups import Groups

_DECOUPLED = re.compile("AdamW|Adafactor|Muon|Lion|SOAP")
"""Optimizers with these names multiply the weights by 1 - lr * weight_decay."""


def decay_rates(groups: Groups) -> npt.NDArray[np.float64]:
    """Return the fraction by which weight decay will shrink each tensor in the next step."""
    rates = np.array([*map(rate_of, groups.owners, groups.groups, strict=False), 0.0])
    # Optimizers leave a parameter without a gradient as it is.
    gradients = map(attrgetter("grad"), groups.parameters)
    has_none = np.fromiter(map(is_, gradients, repeat(None)), bool)
    of_tensors: npt.NDArray[np.float64] = rates[groups.indexes]
    of_tensors[has_none] = 0
    return of_tensors


@functools.lru_cache(maxsize=32)
def _is_named(kind: type) -> bool:
    return any(_DECOUPLED.search(base.__name__) for base in kind.__mro__)


def is_decoupled(optimizer: torch.optim.Optimizer, group: Mapping[str, Any]) -> bool:
    """Return whether a parameter group is known to use decoupled weight decay, as in AdamW."""
    kind: type = type(optimizer)
    return _is_named(kind) or bool(group.get("decoupled_weight_decay"))


def rate_of(optimizer: torch.optim.Optimizer, group: Mapping[str, Any]) -> float:
    """Return a parameter group's relative weight decay per step, or 0 if it is unknown."""
    if not group.get("weight_decay") or group.get("lr") is None:
        return 0.0
    rate = float(group["lr"]) * float(group["weight_decay"])
    if is_decoupled(optimizer, group):
        return rate
    if not isinstance(optimizer, torch.optim.SGD):
        # Adam-like optimizers normalize the decay together with the gradient.
        return 0.0
    momentum = float(group["momentum"])
    if 0 < momentum < 1:
        # The decay accumulates in the momentum buffer and converges to this limit.
        return rate * (1 - float(group["dampening"])) / (1 - momentum)
    return rate
