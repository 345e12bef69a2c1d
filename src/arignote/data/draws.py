"""Per-sample random numbers for augmentation, independent of the batch and the worker.

All random numbers of a sample derive from one 64-bit seed (called `bits`), which is a hash of
(seed, epoch, index). A sample therefore looks the same on any worker, in any batch and after a
resume, and no generator state needs to be saved.

The hash function is SplitMix64 (Steele et al. 2014): its state advances by an odd constant (the
golden ratio's bits), and a finalizer of shifts and multiplications lets every bit of the state
affect every bit of the result. The seed is mixed in first, then the epoch, then the index, each
followed by the finalizer, so that (seed, epoch) and (seed + 1, epoch - 1) have nothing in common.
"""

from __future__ import annotations

import hashlib
import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from arignote.data.sharding import Indices

type Bits = npt.NDArray[np.uint64]
"""64 random bits for each sample, shape (N,): see `sample_bits`."""

_Item = TypeVar("_Item")

_GOLDEN = 0x9E3779B97F4A7C15
_ALL_BITS = 2**64 - 1


def sample_bits(indices: Indices, *, seed: int, epoch: int) -> Bits:
    """Return a 64-bit random seed for each sample index, by hashing (seed, epoch, index)."""
    # Use one-element arrays, because NumPy warns about overflow in scalars but not in arrays.
    state = _finalize(np.array([seed], np.uint64) + _GOLDEN)
    state = _finalize((state ^ np.array([epoch], np.uint64)) + _GOLDEN)
    return _finalize((state ^ indices.astype(np.uint64)) + _GOLDEN)


class Draws:
    """A random number generator for one sample and one augmentation, such as `color-jitter`.

    Each `purpose` has a separate stream, so adding an augmentation does not affect the others.
    """

    def __init__(self, bits: int, purpose: str) -> None:
        self._state = _finalize(bits ^ _key(purpose))

    def uniform(self, low: float, high: float) -> float:
        """Draw a float uniformly between `low` and `high`."""
        return low + (high - low) * (self._next() >> 11) * 2**-53

    def below(self, bound: int) -> int:
        """Draw an integer uniformly from `range(bound)`."""
        return self._next() * bound >> 64

    def shuffled(self, items: list[_Item]) -> list[_Item]:
        """Shuffle `items` in place with the Fisher-Yates algorithm, and return the list."""
        for last in range(len(items) - 1, 0, -1):
            other = self.below(last + 1)
            items[last], items[other] = items[other], items[last]
        return items

    def _next(self) -> int:
        self._state = (self._state + _GOLDEN) & _ALL_BITS
        return _finalize(self._state)


@cache
def _key(purpose: str) -> int:
    return int.from_bytes(hashlib.sha256(purpose.encode()).digest()[:8], "little")


def _finalize[State: (int, Bits)](state: State) -> State:
    """Apply the SplitMix64 bit-mixing function to an integer or an array of integers."""
    mixed: Any = state
    mixed = (mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9 & _ALL_BITS
    mixed = (mixed ^ (mixed >> 27)) * 0x94D049BB133111EB & _ALL_BITS
    result: State = mixed ^ (mixed >> 31)
    return result


@contextmanager
def global_generators_restored() -> Iterator[None]:
    """Restore the global RNG states on exit, so that data loading does not affect the model's RNG.

    This covers `random`, NumPy, and torch's CPU generator if torch has been imported.
    """
    torch = sys.modules.get("torch")
    states = random.getstate(), np.random.get_state(), torch and torch.default_generator.get_state()
    try:
        yield
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])
        if torch is not None:
            torch.default_generator.set_state(states[2])


def seed_global_generators(bits: int) -> None:
    """Seed the global Python, NumPy and torch CPU generators with the per-sample seed `bits`."""
    random.seed(bits)
    np.random.seed(bits % 2**32)
    if torch := sys.modules.get("torch"):
        # Avoid torch.manual_seed, which would also seed the generators of all devices.
        torch.default_generator.manual_seed(bits)
