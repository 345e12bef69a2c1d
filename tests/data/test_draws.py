"""Random numbers of a sample: what they depend on, and how they are distributed."""

from __future__ import annotations

import numpy as np

from arignote.data.draws import Draws, sample_bits


def step(state):
    """SplitMix64 in Python's own integers."""
    state = (state + 0x9E3779B97F4A7C15) % 2**64
    state = (state ^ (state >> 30)) * 0xBF58476D1CE4E5B9 % 2**64
    state = (state ^ (state >> 27)) * 0x94D049BB133111EB % 2**64
    return state ^ (state >> 31)


def test_bits_follow_splitmix64():
    # The published first output of SplitMix64 for the seed 0.
    assert step(0) == 0xE220A8397B1DCDAF
    expected = [step(step(step(2**63 - 1) ^ 7) ^ index) for index in (0, 1, 10**9)]
    got = sample_bits(np.array([0, 1, 10**9]), seed=2**63 - 1, epoch=7)
    assert got.tolist() == expected


def test_further_draws_of_a_sample():
    """These numbers must never change, or runs would."""
    draws = Draws(0xE220A8397B1DCDAF, "resized-crop")
    assert [draws.below(2**64), draws.below(2**64)] == [0x7B7E39288122AF5A, 0xFECC3DB07DE9DABB]
    assert Draws(5, "mix").uniform(0, 1) != Draws(5, "randaugment").uniform(0, 1)


def test_bits_are_set_half_the_time_and_differ_between_seeds_and_epochs():
    bits = [sample_bits(np.arange(500), seed=s, epoch=e) for s in range(5) for e in range(5)]
    numbers = np.concatenate(bits)
    assert len(np.unique(numbers)) == 25 * 500
    ones = [(numbers >> np.uint64(place) & np.uint64(1)).mean() for place in range(64)]
    np.testing.assert_allclose(ones, 0.5, atol=0.03)
