"""A step plans its tables once, and again whenever a script moves what they describe."""

from __future__ import annotations

import copy
import weakref
from functools import partial

import pytest
import torch
from attached_run import Run, on_workers
from torch.optim import SGD, AdamW

from arignote.rules.trickle.layouts import Layouts
from arignote.rules.trickle.passes import tables

RULE = "trickle:one_in=3,delay=2"


def copy_weights(run):
    for parameter in run.module.parameters():
        parameter.data = parameter.data.clone()


def transpose_in_place(tensor):
    """Give a matrix other strides at the same address, with the same values."""
    values = tensor.detach().clone()
    tensor.data = tensor.data.view(values.shape[::-1]).t()
    tensor.data.copy_(values)


def reload_state(run):
    run.optimizer.load_state_dict(copy.deepcopy(run.optimizer.state_dict()))


def transpose_state(run):
    for state in run.optimizer.state.values():
        state.update({k: v.t().contiguous().t() for k, v in state.items() if v.ndim == 2})


@pytest.mark.parametrize("kind", [AdamW, partial(SGD, momentum=0.9, nesterov=True)])
@pytest.mark.parametrize("move", [copy_weights, reload_state, transpose_state])
def test_a_move_between_two_steps_changes_no_weight(kind, move):
    def work(comm, move):
        run = Run(comm, RULE, kind=kind).train(7)
        move(run)
        return run.train(4).end()

    moved, unmoved = (on_workers(partial(work, move=one), 2) for one in (move, lambda _: None))
    torch.testing.assert_close(moved, unmoved, rtol=0, atol=1e-6)


def test_an_address_alone_does_not_describe_a_tensor():
    matrix = torch.randn(4, 6)
    layouts = Layouts([matrix])
    assert layouts.describe([matrix])
    assert not layouts.describe([matrix[:3]]) and not layouts.describe([matrix.view(torch.int32)])
    transpose_in_place(matrix)
    assert not layouts.describe([matrix])


def test_steady_steps_build_no_table(monkeypatch):
    built = []
    original = tables.addresses_of_weights
    monkeypatch.setattr(tables, "addresses_of_weights", lambda t: built.append(1) or original(t))
    on_workers(lambda comm: Run(comm, RULE, kind=AdamW).train(12).end(), 2)
    assert len(built) == 2, "one for each worker"


def test_the_plan_keeps_neither_gradients_nor_replaced_state_alive():
    def work(comm):
        run = Run(comm, RULE, kind=partial(SGD, momentum=0.9, nesterov=True)).train(6)
        parameter = next(run.module.parameters())
        state = run.optimizer.state[parameter]
        dropped = weakref.ref(parameter.grad), weakref.ref(state["momentum_buffer"])
        run.optimizer.zero_grad()
        state["momentum_buffer"] = state["momentum_buffer"].clone()
        assert [one() for one in dropped] == [None, None]
        return run.end()

    on_workers(work, 2)
