"""Generate edge-case gradients and compare implementations of the `qsgd` codec on them."""

import random

import torch

from arignote.drop_in.qsgd.codec import BLOCK, DTYPES

__all__ = ["DTYPES", "bits_of", "drawn", "same_results"]


def drawn(size, dtype, seed):
    """Return a random vector whose blocks vary in scale and may hold zeros, extremes or NaNs."""
    chance, limits = random.Random(seed), torch.finfo(dtype)
    values = torch.randn(size, generator=torch.Generator().manual_seed(seed)).pow(3).clamp(-9, 9)
    special = (0.0, -0.0, limits.max, limits.min, limits.tiny, torch.inf, -torch.inf, torch.nan)
    for block in values.split(BLOCK):
        block *= chance.choice([0, limits.tiny / 8, limits.tiny * 1e3, 1e-3, 1, limits.max / 10])
        if chance.random() < 0.5:
            block[::3] = 0
        if chance.random() < 0.4:
            block[chance.randrange(len(block))] = chance.choice(special)
    return values.to(dtype)


def bits_of(values):
    """Return the float32 bit patterns of `values`, with a single pattern for all NaNs."""
    return torch.where(values.isnan(), torch.nan, values.float()).view(torch.int32)


def same_results(one, other, values, seed):
    """Return whether two codecs produce bitwise identical messages and decoded results."""
    rows, results = len(values) // BLOCK + 2, []
    for code in (one, other):
        senders = values, values.flip(0), -values / 3
        messages = torch.stack([code.encode(own, rows, seed) for own in senders])
        memory = values.new_ones(len(values) + 1)
        code.decode(messages, memory[:-1])
        results.append((messages, bits_of(memory)))
    return all(map(torch.equal, *results, strict=False))
