"""sparseloco follows its formula, written out once more with NumPy."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from rule_setup import FIRST, RATE, gradient, samples, weights

from arignote.base.errors import UserError
from arignote.rules.sparseloco import CHUNK, _pairs, count_chunks, decode, encode


def compressed(error, k):
    """Return what is sent of one tensor, and where."""
    chosen = np.argsort(-abs(error))[:k]
    values = error[chosen]
    bins = np.clip(np.floor((values - values.mean()) / (1.5 * values.std())), -2, 1)
    sent, where = np.zeros_like(error), np.zeros_like(error)
    sent[chosen], where[chosen] = [values[bins == own].mean() for own in bins], 1
    return sent, where


@pytest.mark.parametrize("merge", ["mean", "senders"])
@pytest.mark.parametrize("workers", [1, 3])
def test_the_formula(merge, workers) -> None:
    theta, errors = FIRST.copy(), np.zeros((workers, 49))
    for first in range(0, 8, 2):
        counts = np.array([samples(r, first) + samples(r, first + 1) for r in range(workers)])
        total, senders = np.zeros(49), np.zeros(49)
        for rank in range(workers):
            x = theta.copy()
            for step in (first, first + 1):
                x -= RATE * gradient(x, rank, step)
            errors[rank] = 0.9 * errors[rank] + counts[rank] / counts.mean() * (theta - x)
            for part in (slice(0, 42), slice(42, 49)):
                sent, where = compressed(errors[rank, part], 5)
                errors[rank, part] -= sent
                total[part] += sent
                senders[part] += where
        theta = theta - 0.8 * total / (workers if merge == "mean" else np.maximum(senders, 1))
    rule = f"sparseloco:period=2,k=5,error_decay=0.9,outer_learning_rate=0.8,merge={merge}"
    first, *others = weights(rule, workers, 8)
    np.testing.assert_allclose(first, theta, atol=1e-6)
    assert all(torch.equal(first, other) for other in others)


def test_a_chunk_is_a_tile_where_a_matrix_has_whole_ones() -> None:
    shapes = [torch.Size(shape) for shape in ([128, 192], [0], [5000], [65, 64])]
    vector = torch.arange(sum(shape.numel() for shape in shapes))
    chunks = torch.full((count_chunks(shapes), CHUNK), -1)
    for values, chunked in _pairs(vector, chunks, shapes):
        chunked.copy_(values)
    assert len(chunks) == 6 + 2 + 2
    assert torch.equal(chunks[4].view(64, 64), vector[: 128 * 192].view(128, 192)[64:, 64:128])
    assert torch.equal(chunks[chunks >= 0].sort().values, vector)


@pytest.mark.parametrize("k", [1, 7, CHUNK])
def test_equal_values_arrive_unchanged(k) -> None:
    chunks = torch.tensor([[0.0], [-2.5]]).expand(2, CHUNK)
    indices, values = decode(encode(chunks, k))
    assert torch.equal(values, chunks[:, :k])
    assert len(set(indices[1].tolist())) == k


def test_a_codec_is_refused() -> None:
    with pytest.raises(UserError, match="sparseloco does its own compression"):
        weights("sparseloco", 2, 1, exchange="asa:int8")
