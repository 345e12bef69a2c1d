"""A callback runs at the end of the outermost backward pass that it belongs to."""

from __future__ import annotations

import threading

import pytest
import torch
from torch.utils.checkpoint import checkpoint

from arignote.replica.gradients import graph


@pytest.fixture(autouse=True)
def watched():
    holder = graph.watch()
    yield
    holder.remove()


def backward(depth, in_hook=lambda: None):
    """Return the order of events in a pass whose hook lies within so many reentrant checkpoints."""
    seen = []

    def hook(_):
        graph.at_end_of_backward(lambda: seen.append("end"))
        in_hook()

    def segment(inputs, depth):
        if depth:
            return checkpoint(segment, inputs, depth - 1, use_reentrant=True)
        outputs = inputs * 2
        if outputs.requires_grad:
            outputs.register_hook(hook)
        return outputs

    inputs = torch.ones(1, requires_grad=True)
    inputs.register_hook(lambda _: seen.append("outer"))
    segment(inputs, depth).backward()
    return list(seen)


def test_an_inner_pass_keeps_its_callback_on_a_thread_of_the_engine():
    """Beyond a depth of 60 the engine changes the thread, as it does for each GPU."""
    threads = []
    assert backward(70, lambda: threads.append(threading.get_ident())) == ["outer", "end"]
    assert threads != [threading.get_ident()]


def test_a_failed_inner_pass_leaves_nothing_behind():
    with pytest.raises(ZeroDivisionError):
        backward(1, lambda: 1 / 0)
    assert backward(0) == backward(1) == ["outer", "end"]
