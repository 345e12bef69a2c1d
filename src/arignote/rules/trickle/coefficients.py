"""The coefficients s, k and l of the formula in `__init__.py`, and what they are estimated from."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

_Doubles: TypeAlias = npt.NDArray[np.float64]

# No measurement set these bounds. In a large model, they add at most an eighth to one in 127.
_LEAST_SAMPLES = 16
_MOST_SAMPLES = 128
_LEAST_IN_ALL = 1024
_ELEMENTS_PER_SAMPLE = 2000
_SMOOTHING = 0.8
"""The sums of a step fade by this factor. Adam's momentum makes neighboring steps alike anyway."""
_FADED = 1e-200
"""The sums of a tensor that no longer trains would fade into subnormal numbers."""
_UNDAMPED = 15
"""Up to this product of `one_in` and the delay, two workers stay close without a decay."""
_ELEMENTS_PER_STEP_AHEAD = 6
"""An element waits for its turn. With 4.4, eight workers of a tiny GPT suffered at a high rate."""


class Coefficients(NamedTuple):
    """s, k and l s. The first and the last have a value for each tensor, or one for all."""

    stretch: float | _Doubles
    residual_decay: float
    ahead: float | _Doubles
    """A message carries at most this multiple of the optimizer's step beyond the residual."""

    def of_each(self, count: int, tensors: slice = slice(None)) -> Coefficients:
        """Return the coefficients with a value for each of these of `count` tensors."""
        both = np.empty((2, count))
        both[0], both[1] = self.stretch, self.ahead
        return Coefficients(both[0, tensors], self.residual_decay, both[1, tensors])


PLAIN = Coefficients(stretch=1.0, residual_decay=0.0, ahead=0.0)


def residual_decay_for(one_in: int, disagreement: float, caution: float) -> float:
    """Return k for steps like Adam's. A search with a small GPT set the constants."""
    # The decay takes work away, which acts like a lower learning rate than the script's.
    needed = max(0.0, 1 - _UNDAMPED / (one_in * caution))
    return 0.4 / math.sqrt(one_in) * needed * min(1.0, 2 * disagreement) ** 2


def look_ahead_for(noise_left: Any, lag: int, one_in: int) -> Any:
    """Return l for each 1 - b: the steps that the momentum will make until a message counts."""
    # To look further than an element lags drives the workers apart. SGD would then diverge on a
    # steep loss, and neither SGD nor Muon gained from a look-ahead in simulations.
    return np.minimum(1 / noise_left - 1, lag + one_in / _ELEMENTS_PER_STEP_AHEAD)


@lru_cache(maxsize=8)
def caution_for(senders: int, delay: int) -> float:
    """Return U; infinity leaves the stretch at r, and the decay whole."""
    # With U = D and a high learning rate, four and eight workers swung, and ended a tiny GPT 14 to
    # 18 % higher.
    return delay if senders == 2 else math.inf


def before_momentum(ratios: Any, noise_left: Any, shares: Sequence[float], caution: float) -> Any:
    """Return g for each r, if the steps have `noise_left` of the gradients' variance."""
    most = _ratio_of_noise(*shares)
    signal, noise = noise_left ** (1 / caution) * (most - ratios), ratios - 1
    return (signal + most * noise) / (signal + noise)


def stretch_for(ratios: Any, delay: int) -> Any:
    """Return s for each g, if the optimizer normalizes its steps."""
    # Long steps with a late mean make the workers swing. With the whole stretch and a delay of 6,
    # four simulated workers ended a small GPT 12 % above DDP instead of 5 %.
    return ratios ** min(0.5, 8 / delay**2)


def disagreement_for(ratio: float, shares: Sequence[float]) -> float:
    """Return a for the r of the whole model: 0 for equal steps, and 1 for pure noise."""
    # With each tensor's own a, 40 steps of distilgpt2 lost more, and a small GPT gained nothing.
    return (ratio - 1) / (_ratio_of_noise(*shares) - 1)


@lru_cache(maxsize=8)
def _ratio_of_noise(*shares: float) -> float:
    return 1 / sum(share**2 for share in shares)


def _ratio(mean_squares: Any, squares_of_mean: Any, shares: Sequence[float]) -> Any:
    # Steps that oppose each other count as independent noise, which bounds the stretch.
    denominators = np.maximum(squares_of_mean, mean_squares / _ratio_of_noise(*shares))
    return np.maximum(mean_squares / denominators, 1.0)


def sampled_elements(lengths: Sequence[int]) -> list[range]:
    """Return the elements of each tensor whose steps travel with every message."""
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
    """Estimates r for each tensor, from the samples of the steps in all senders' messages.

    Args:
        sampled: the elements of each tensor that are its samples.
    """

    def __init__(self, sampled: Sequence[range]) -> None:
        counts = [len(elements) for elements in sampled]
        self._tensor_of = np.repeat(np.arange(len(counts)), counts)
        self._strides = np.array([elements.step for elements in sampled], np.float64)
        """A sample stands for so many elements."""
        self._sums = np.zeros((2, len(counts)))
        """The numerator and the denominator of each r."""
        self.typical = 1.0
        """The median r. It stands in for that of a tensor without samples that have moved."""

    def note(self, steps: npt.NDArray[Any], shares: Sequence[float]) -> None:
        """Add the samples of one step, of shape (senders, samples)."""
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
        """Return r for each tensor."""
        mean_squares, squares_of_mean = self._sums
        has_moved = mean_squares > _FADED
        found = _ratio(mean_squares[has_moved], squares_of_mean[has_moved], shares)
        if len(found):
            self.typical = float(np.sort(found)[len(found) // 2])
        ratios = np.full(len(has_moved), self.typical)
        ratios[has_moved] = found
        return ratios

    def of_model(self, shares: Sequence[float]) -> float:
        """Return r for all tensors together."""
        # A matrix product could round differently on another processor.
        mean_square, square_of_mean = map(math.fsum, (self._sums * self._strides).tolist())
        if mean_square <= _FADED:
            return self.typical
        return float(_ratio(mean_square, square_of_mean, shares))

    def state_dict(self) -> dict[str, Any]:
        """Return this part of the rule's state."""
        return {"stretch": math.sqrt(self.typical), "squares": self._sums.tolist()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what `state_dict` returned. Up to 0.4.0, all tensors had the same stretch."""
        self.typical = float(state["stretch"]) ** 2
        self._sums[:] = state.get("squares", 0.0)
