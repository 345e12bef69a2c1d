"""Listeners hear when a script puts a module into evaluation mode."""

import copy
import threading

import pytest
from torch import nn

from arignote.drop_in.tracking import eval_calls


@pytest.fixture
def heard():
    calls = []
    holder = eval_calls.listen(lambda module: calls.append((module, module.training)))
    yield calls
    holder.remove()


def test_only_the_outermost_call_is_reported_and_before_it_takes_effect(heard):
    model = nn.Sequential(nn.Sequential(nn.Linear(2, 2)), nn.Dropout())
    assert model.eval() is model and not model[1].training
    model.train().train(mode=False)
    assert heard == [(model, True)] * 2


def test_other_threads_are_not_reported(heard):
    thread = threading.Thread(target=nn.Dropout().eval)
    thread.start()
    thread.join()
    assert not heard


def test_the_patch_ends_with_the_last_listener():
    before = nn.Module.train
    eval_calls.listen(print).remove()
    assert nn.Module.train is before


def test_a_copy_has_no_share_of_the_trained_parameters():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    trained = set(map(id, model.parameters()))
    modules = nn.ModuleList([model]), model[0], copy.deepcopy(model)
    assert [eval_calls.trained_share(one, trained) for one in modules] == [1, 0.5, 0]
