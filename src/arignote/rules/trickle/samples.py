"""Check `trickle`'s reconstruction of the optimizer update against a few sampled weights."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from arignote.rules.trickle.passes.base import NEW, OLD, ORIGIN, Vector

_Values = npt.NDArray[Any]
# This tolerance was not tuned by measurement. The optimizers in `test_origins.py` must meet it.
_TOLERANCE = 0.1
"""The allowed reconstruction error as a fraction of the update, in addition to rounding."""


def judge(vector: Vector, samples: _Values, decay_rates: _Values) -> tuple[_Values, bool]:
    """Return the sampled optimizer update, and whether its reconstruction was inaccurate.

    The reconstruction (`origins.py`) fails if, for example, a hook changes the weights.

    Args:
        samples: a copy of `vector.samples`.
        decay_rates: the rate of weight decay of each tensor.
    """
    old, new, origin = samples[OLD], samples[NEW], samples[ORIGIN]
    with np.errstate(all="ignore"):
        decayed = old * (1 - decay_rates[vector.probes[0]]).astype(samples.dtype)
        if vector.has_lower_bits:
            decayed = torch.from_numpy(decayed).to(vector.dtype).float().numpy()
        step = new - decayed
        error = np.abs(new - origin - step) - 2 * (vector.precision * np.abs(new))
        total = np.add.reduce
        is_wrong = total(np.square(np.maximum(error, 0))) > _TOLERANCE**2 * total(np.square(step))
    # Ignore skipped steps, including a first step after which the optimizer has no state yet.
    return step, bool(is_wrong) and not np.array_equal(new, old)
