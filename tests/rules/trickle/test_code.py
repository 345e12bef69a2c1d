"""The code of trickle: the compiled pass and torch's operations, against the formula."""

from __future__ import annotations

import pytest
import torch

from arignote.rules.trickle import code as module
from arignote.rules.trickle.code import COLUMNS, Code, Coefficients, Slots, Vectors

PLAIN = Coefficients(1.0, 0.0, 1.0)


def encoded(values, height, dtype=torch.float32):
    """The decoded message for a step of `values` from 0."""
    code = Code(height, [len(values)], header_bytes=8)
    buffer = torch.zeros(1, code.message_bytes, dtype=torch.uint8)
    wide = torch.promote_types(dtype, torch.float32)
    vectors = Vectors(values.to(dtype, copy=True), *torch.zeros(2, len(values), dtype=wide))
    code.advance(0, vectors, buffer, Slots([], [], 0), PLAIN, [])
    assert not buffer[0, :8].any()
    decoded = torch.zeros(len(values))
    code.add_(decoded, 0, buffer[0], 1.0)
    return decoded


def randn(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("height", [1, 7, 127, 128])
def test_only_the_largest_of_a_column_is_sent(height, dtype):
    values = randn(3, height, COLUMNS).to(dtype).float()
    decoded = encoded(values.flatten(), height, dtype).view_as(values)
    sent = decoded != 0
    assert sent.sum(1).max() == 1 and sent.sum() > 0.9 * 3 * COLUMNS
    largest = values.abs().amax(1, keepdim=True).expand_as(values)
    assert (values.abs()[sent] >= 0.999 * largest[sent]).all()
    assert torch.equal(decoded[sent].sign(), values[sent].sign())
    error = (decoded - values)[sent].norm() / values[sent].norm()
    assert error < {1: 0.01, 7: 0.05, 127: 0.25, 128: 0.01}[height]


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
def test_a_step_that_is_not_finite_reaches_the_others(bad, dtype):
    values = randn(500)
    values[77] = bad
    assert not encoded(values, 7, dtype).isfinite().all()


@pytest.mark.parametrize(("height", "bytes_per_code"), [(7, 1), (127, 1), (361, 2)])
def test_the_size_of_a_message(height, bytes_per_code):
    code = Code(height, [10 * height * COLUMNS, 1], header_bytes=12)
    assert code.message_bytes == 12 + 11 * (4 + COLUMNS * bytes_per_code)


class Elsewhere(torch.Tensor):
    """Takes the way of a tensor on a GPU."""

    is_cpu = False


@pytest.mark.parametrize("height", [3, 200])
def test_both_ways_make_the_same_step(height, monkeypatch):
    monkeypatch.setattr(module, "_CHUNK_ELEMENTS", 2 * height * COLUMNS + 5)
    length = 5 * height * COLUMNS + 17
    code = Code(height, [9, length])
    buffer = torch.zeros(5, code.message_bytes, dtype=torch.uint8)
    for row in range(4):
        earlier = Vectors(randn(length, seed=row), *torch.zeros(2, length))
        code.advance(1, earlier, buffer, Slots([], [], row), PLAIN, [])
    found = []
    for kind in (torch.Tensor, Elsewhere):
        weights, before, common = randn(3, length, seed=9)
        vectors = Vectors(weights.as_subclass(kind), before, common)
        rows = Slots(own=[1, 3], arrived=[0, 1, 2], new=4)
        code.advance(1, vectors, buffer, rows, Coefficients(1.3, 0.9, 1.4), [0.5, 0.2, 0.3])
        message = torch.zeros(length)
        code.add_(message, 1, buffer[4], 1.0)
        found.append((weights, before, common, message))
    compiled, by_torch = found
    assert torch.equal(compiled[2], by_torch[2])
    torch.testing.assert_close(compiled, by_torch, rtol=1e-5, atol=1e-5)
