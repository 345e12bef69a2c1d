"""What a few elements of the weights, read before and after the optimizer's step, say about it."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from arignote.rules.trickle.passes.base import NEW, OLD, ORIGIN, Vector

_Values = npt.NDArray[Any]
# No measurement set this. The optimizers of `test_origins.py` must stay within it.
_TOLERANCE = 0.1
"""The origins may be wrong by this fraction of the step, beyond the rounding of the weights."""


def true_step(vector: Vector, samples: _Values, decay_rates: _Values) -> _Values:
    """Return d for a copy of `vector.samples`, given the rate of weight decay of each tensor."""
    kept = (1 - decay_rates[vector.probes[0]]).astype(samples.dtype)
    decayed = torch.from_numpy(samples[OLD] * kept).to(vector.dtype)
    return (torch.from_numpy(samples[NEW]) - decayed).numpy()


def contradict(vector: Vector, samples: _Values, step: _Values) -> bool:
    """Return whether the origins do not explain `step`, as when a hook changes the weights."""
    # A skipped step says nothing, even if it is the first and the optimizer has no state yet.
    if np.array_equal(samples[NEW], samples[OLD]):
        return False
    with np.errstate(all="ignore"):
        rounding = torch.finfo(vector.dtype).eps * np.abs(samples[NEW])
        error = np.abs(samples[NEW] - samples[ORIGIN] - step) - 2 * rounding
        return bool(np.square(np.maximum(error, 0)).sum() > _TOLERANCE**2 * np.square(step).sum())
