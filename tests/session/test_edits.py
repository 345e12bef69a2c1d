"""The limits between a part of the step and a replacement. They decide the bits of a run."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from arignote.session.edits import are_rows_set, judge

OLD = np.array([1.0, -1.0, 1.0, -1.0])
ACROSS = np.array([1.0, 1.0, -1.0, -1.0])
"""It is orthogonal to OLD, and both have a root mean square of 1."""


@pytest.mark.parametrize(
    ("steps", "recent", "limit"),
    [
        pytest.param([0.01, 0.05], 0.0, 0.02, id="twice the smaller step"),
        pytest.param([0.01, 0.05], 0.001, 0.1, id="twice the larger step after a change"),
        pytest.param([0.01, 0.05], 0.1, 0.4, id="four times a recent change"),
        pytest.param([0.01], 0.0, np.tan(np.arccos(0.7)), id="similar after the first step"),
    ],
)
def test_a_change_beyond_the_limit_is_a_replacement(steps, recent, limit):
    moves = [size * ACROSS for size in steps]
    for factor in (0.99, 1.01):
        is_replaced, _ = judge(OLD, OLD + factor * limit * ACROSS, [4], [0.0], moves, recent)
        assert is_replaced == [factor > 1]


@pytest.mark.parametrize(
    ("elements", "change", "is_set"), [(8, 0.26, True), (8, 0.24, False), (9, 0.26, False)]
)
def test_rows_are_set_if_few_change_by_much(elements, change, is_set):
    new = torch.ones(64)
    new[:elements] += change
    assert are_rows_set(torch.ones(64), new) == is_set
