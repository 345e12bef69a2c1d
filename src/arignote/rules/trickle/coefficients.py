"""Estimate `trickle`'s update scaling, residual decay and look-ahead from sampled updates.

These are the coefficients s, k and l in the formulas of `rules/trickle/__init__.py`, which also
defines the other symbols used here.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

type _Doubles = npt.NDArray[np.float64]

# These bounds were not tuned. In a large model, samples add at most 1/8 at `one_in=127`.
_LEAST_SAMPLES = 16
_MOST_SAMPLES = 128
_LEAST_IN_ALL = 1024
_ELEMENTS_PER_SAMPLE = 2000
_SMOOTHING = 0.8
"""The decay of the running sums per step. Adam's momentum makes adjacent steps similar anyway."""
_FADED = 1e-200
"""Sums below this are ignored, because a tensor that stops training has subnormal sums."""
_UNDAMPED = 15
"""Up to this product of `one_in` and the delay, two workers stay close without a decay."""
_ELEMENTS_PER_STEP_AHEAD = 6
"""An element waits about `one_in` / 6 steps to be sent. With 4.4 instead of 6, eight workers
trained a tiny GPT worse at a high learning rate."""


class Coefficients(NamedTuple):
    """One step's factors for scaling the update, decaying the residual and predicting ahead.

    These are s, k and l s in the formulas. `stretch` and `ahead` are either scalars or arrays with
    one value per tensor.
    """

    stretch: float | _Doubles
    residual_decay: float
    ahead: float | _Doubles
    """The maximum multiple of the optimizer's update that a message adds to the residual."""

    def of_each(self, count: int, tensors: slice = slice(None)) -> Coefficients:
        """Broadcast the coefficients to `count` tensors, and return the slice `tensors`."""
        both = np.empty((2, count))
        both[0], both[1] = self.stretch, self.ahead
        return Coefficients(both[0, tensors], self.residual_decay, both[1, tensors])


PLAIN = Coefficients(stretch=1.0, residual_decay=0.0, ahead=0.0)


def residual_decay_for(one_in: int, disagreement: float, caution: float) -> float:
    """Return the residual decay rate (k) for Adam-like optimizers, as tuned on a small GPT."""
    # The decay discards progress, which acts like a lower learning rate than the script's.
    needed = max(0.0, 1 - _UNDAMPED / (one_in * caution))
    return 0.4 / math.sqrt(one_in) * needed * min(1.0, 2 * disagreement) ** 2


def look_ahead_for(noise_left: Any, lag: int, one_in: int) -> Any:
    """Return how many future updates to predict from momentum; `noise_left` is 1 - beta1."""
    # Predicting further ahead than an element lags drives the workers apart, and makes SGD diverge
    # on a steep loss. Neither SGD nor Muon benefited from a look-ahead in simulations.
    return np.minimum(1 / noise_left - 1, lag + one_in / _ELEMENTS_PER_STEP_AHEAD)


@lru_cache(maxsize=8)
def caution_for(senders: int, delay: int) -> float:
    """Return how conservatively to scale updates, where a higher value is more conservative.

    This is U in the formulas: `delay` for two senders, and infinity otherwise.
    """
    # With U = D and a high learning rate, four and eight workers oscillated, and the final loss of
    # a tiny GPT was 14 to 18% higher.
    return delay if senders == 2 else math.inf


def before_momentum(ratios: Any, noise_left: Any, shares: Sequence[float], caution: float) -> Any:
    """Estimate how much the workers' gradients differ, given how much their updates differ.

    This computes g from r (`ratios`). `noise_left` is the fraction of the gradients' variance that
    remains in the updates.
    """
    most = _ratio_of_noise(*shares)
    signal, noise = noise_left ** (1 / caution) * (most - ratios), ratios - 1
    return (signal + most * noise) / (signal + noise)


def stretch_for(ratios: Any, delay: int) -> Any:
    """Return the factor (s) by which to scale up Adam-like updates, given how noisy they are."""
    # Large updates with delayed averaging cause oscillations. With full scaling and a delay of 6,
    # the loss of a small GPT on four simulated workers ended 12% above DDP's instead of 5%.
    return ratios ** min(0.5, 8 / delay**2)


def disagreement_for(ratio: float, shares: Sequence[float]) -> float:
    """Return how much the workers' updates disagree (a), from 0 (identical) to 1 (pure noise)."""
    # A per-tensor value hurt distilgpt2 over 40 steps, and did not help a small GPT.
    return (ratio - 1) / (_ratio_of_noise(*shares) - 1)


@lru_cache(maxsize=8)
def _ratio_of_noise(*shares: float) -> float:
    return 1 / sum(share**2 for share in shares)


def _ratio(mean_squares: Any, squares_of_mean: Any, shares: Sequence[float]) -> Any:
    # Steps that oppose each other count as independent noise, which bounds the stretch.
    denominators = np.maximum(squares_of_mean, mean_squares / _ratio_of_noise(*shares))
    return np.maximum(mean_squares / denominators, 1.0)


def sampled_elements(lengths: Sequence[int]) -> list[range]:
    """Return the indices at which to sample each tensor's update for noise estimation."""
    left = max(_LEAST_IN_ALL, sum(lengths) // _ELEMENTS_PER_SAMPLE)
    sampled = [range(0)] * len(lengths)
    # If there are too many tensors, the smallest ones get no samples.
    for number, length in sorted(enumerate(lengths), key=lambda item: -item[1]):
        count = min(max(math.isqrt(length) // 4, _LEAST_SAMPLES), _MOST_SAMPLES)
        # A stride near a multiple of a matrix's width would stay in a few of its columns.
        stride = int(0.987 * length / count) | 1
        if count <= left:
            sampled[number] = range(0, length, stride)[:count]
            left -= len(sampled[number])
    return sampled


class Ratios:
    """Estimates how noisy each tensor's updates are across workers, from sampled elements.

    The *noise ratio* r is the mean squared norm of the updates over the squared norm of their mean.

    Args:
        sampled: the sampled indices of each tensor.
    """

    def __init__(self, sampled: Sequence[range]) -> None:
        counts = [len(elements) for elements in sampled]
        self._tensor_of = np.repeat(np.arange(len(counts)), counts)
        self._strides = np.array([elements.step for elements in sampled], np.float64)
        """The number of elements that each sample represents."""
        self._sums = np.zeros((2, len(counts)))
        """The numerator and the denominator of each r."""
        self.typical = 1.0
        """The median r, which is used for tensors that have no nonzero samples."""

    def note(self, steps: npt.NDArray[Any], shares: Sequence[float]) -> None:
        """Add one step's sampled updates, of shape (senders, samples), to the running sums."""
        values = steps.astype(np.float64)
        weights = np.array(shares)[:, None]
        tensors = self._sums.shape[1]
        with np.errstate(all="ignore"):
            mean_squares = np.add.reduce(weights * values**2)
            squares_of_mean = np.add.reduce(weights * values) ** 2
        sums = np.empty_like(self._sums)
        sums[0] = np.bincount(self._tensor_of, mean_squares, tensors)
        sums[1] = np.bincount(self._tensor_of, squares_of_mean, tensors)
        is_finite = np.isfinite(sums)
        sums[:, ~(is_finite[0] & is_finite[1])] = 0
        self._sums = _SMOOTHING * self._sums + sums

    def estimate(self, shares: Sequence[float]) -> _Doubles:
        """Return each tensor's noise ratio: 1 if all workers' updates agree, higher if not."""
        mean_squares, squares_of_mean = self._sums
        has_moved = mean_squares > _FADED
        found = _ratio(mean_squares[has_moved], squares_of_mean[has_moved], shares)
        if len(found):
            self.typical = float(np.sort(found)[len(found) // 2])
        ratios = np.full(len(has_moved), self.typical)
        ratios[has_moved] = found
        return ratios

    def of_model(self, shares: Sequence[float]) -> float:
        """Return the whole model's noise ratio: 1 if all workers' updates agree, else higher."""
        # A matrix product could round differently on another processor.
        mean_square, square_of_mean = map(math.fsum, (self._sums * self._strides).tolist())
        if mean_square <= _FADED:
            return self.typical
        return float(_ratio(mean_square, square_of_mean, shares))

    def state_dict(self) -> dict[str, Any]:
        """Return the running statistics for a checkpoint."""
        return {"stretch": math.sqrt(self.typical), "squares": self._sums.tolist()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the running statistics. Checkpoints up to 0.4.0 hold only one scale factor."""
        self.typical = float(state["stretch"]) ** 2
        self._sums[:] = state.get("squares", 0.0)
