"""The code of trickle: the compiled pass and torch's operations, against the formula."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from arignote.rules.trickle.codec import COLUMNS, Rows, SparseCodec
from arignote.rules.trickle.coefficients import PLAIN
from arignote.rules.trickle.origins import Origins
from arignote.rules.trickle.passes.base import Messages, Step, Vector
from arignote.rules.trickle.passes.fastest import FastestPass


def encoded(values, height, dtype=torch.float32):
    """The decoded message for a step of `values` from 0."""
    code = SparseCodec(height, [len(values)], header_bytes=8)
    buffer = torch.zeros(1, code.message_bytes, dtype=torch.uint8)
    tensors = [values.to(dtype, copy=True)]
    vector = Vector(tensors, {0: range(len(values))}, [range(0)])
    vector.common.zero_()
    messages = Messages(code, buffer, Rows([], [], 0), [])
    chosen = FastestPass(vector)
    chosen.plan(tensors)
    chosen.advance(Step(tensors, Origins.of_no_step(1), np.ones(1), PLAIN), messages)
    assert not buffer[0, :8].any()
    decoded = torch.zeros(len(values))
    code.add_(decoded, 0, buffer[0], 1.0)
    return decoded


def randn(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("height", [1, 7, 127])
def test_only_the_largest_of_a_column_is_sent(height, dtype):
    values = randn(3, height, COLUMNS).to(dtype).float()
    decoded = encoded(values.flatten(), height, dtype).view_as(values)
    sent = decoded != 0
    assert sent.sum(1).max() == 1 and sent.sum() > 0.9 * 3 * COLUMNS
    largest = values.abs().amax(1, keepdim=True).expand_as(values)
    assert (values.abs()[sent] >= 0.999 * largest[sent]).all()
    assert torch.equal(decoded[sent].sign(), values[sent].sign())
    error = (decoded - values)[sent].norm() / values[sent].norm()
    assert error < {1: 0.01, 7: 0.05, 127: 0.25}[height]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("length", [1, 63, 65, 1000])
def test_zeros_stay_and_the_rest_gets_shorter(length, dtype):
    values = (randn(length) ** 3 * (torch.arange(length) % 3 == 0)).to(dtype).float()
    decoded = encoded(values, 7, dtype)
    assert not decoded[values == 0].any()
    assert (values - decoded).norm() < 0.8 * values.norm()
    assert not encoded(torch.zeros(length), 7, dtype).any()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
@pytest.mark.parametrize("height", [7, 254])
def test_a_step_that_is_not_finite_reaches_the_others(height, bad, dtype):
    values = randn(9000)
    values[8877] = bad
    assert not encoded(values, height, dtype).isfinite().all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("height", "rows"), [(128, 64), (255, 85), (511, 103), (8191, 127)])
def test_a_high_block_sends_the_band_of_its_largest_element(height, rows, dtype):
    values = randn(3, height, COLUMNS).clamp(-3, 3).to(dtype).float()
    peaks = 0, rows, height - 1
    for block, row in enumerate(peaks):
        values[block, row, 5] = -4.0
    decoded = encoded(values.flatten(), height, dtype).view_as(values)
    for block, row in enumerate(peaks):
        sent = decoded[block] != 0
        assert decoded[block, row, 5] < 0 and sent.sum() > 0.9 * COLUMNS
        assert set((sent.nonzero()[:, 0] // rows).tolist()) == {row // rows}
        assert torch.equal(decoded[block][sent].sign(), values[block][sent].sign())


@pytest.mark.parametrize("height", [7, 127, 361])
def test_the_size_of_a_message(height):
    code = SparseCodec(height, [10 * height * COLUMNS, 1], header_bytes=12)
    assert code.message_bytes == 12 + 11 * (4 + COLUMNS)
