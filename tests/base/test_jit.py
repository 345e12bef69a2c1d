"""Compiled loops: ready before the first step, for what the rules give them."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from arignote.exchange.vector_messages import Array
from arignote.jit import Loop, jit, load
from arignote.rules import adpsgd, asgd, easgd, gossip
from arignote.rules.adpsgd import ADPSGD
from arignote.rules.easgd import Elastic
from arignote.rules.gosgd import GOSGD


@jit
def scale_(vector: Array, by: Array, factor: float) -> None:
    """vector <- factor * by * vector."""
    for i in range(vector.size):
        vector[i] *= factor * by[i]


def test_loaded_loops_are_not_compiled_again() -> None:
    assert scale_._compiled.signatures == []
    load([scale_], [np.dtype(np.float32), np.dtype(np.float64), np.dtype(np.float32)])
    assert len(scale_._compiled.signatures) == 2
    for dtype in (np.float32, np.float64):
        vector = np.arange(4, dtype=dtype)
        scale_(vector[1:], vector[1:].copy(), dtype(2))
        assert vector.tolist() == [0, 2, 8, 18]
    assert len(scale_._compiled.signatures) == 2


@pytest.mark.parametrize(
    ("module", "loops"),
    [
        (gossip, GOSGD.loops),
        (adpsgd, ADPSGD.loops),
        (easgd, Elastic.loops),
        (asgd, asgd.Push.loops),
    ],
)
def test_no_loop_is_left_to_the_first_step(module: Any, loops: Any) -> None:
    own = [o for o in vars(module).values() if isinstance(o, Loop)]
    assert set(loops) == {loop for loop in own if loop.__module__ == module.__name__}
