"""The checks that travel with the gradients of bsp."""

from __future__ import annotations

import pytest
import torch
from attached_run import attach_to, on_workers
from torch import nn

from arignote.base.errors import UserError
from arignote.config.rule_spec import rule_spec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder


def train(steps, edit=lambda module, rank: None):
    """Train on equal batches after an `edit`, and return each worker's last parameter."""

    def work(comm):
        module = nn.ParameterList([torch.ones(3, 2000)])
        optimizer = torch.optim.SGD(module.parameters(), 0.01)
        spec = rule_spec("bsp")
        rule = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
        replica = attach_to(module, [optimizer], rule, spec.name)
        edit(module, comm.rank)
        for _ in range(steps):
            optimizer.zero_grad()
            sum(parameter.sum() for parameter in module).backward()
            optimizer.step()
        rule.finish(replica._session.replica)
        return module[-1].detach()

    return on_workers(work, 2)


def test_the_windows_reach_the_last_element_and_allow_for_rounding():
    train(4, lambda module, rank: module[0].data.add_(1e-6 * rank))
    with pytest.raises(UserError, match="been out of sync since about step 1: 0 differs"):
        train(4, lambda module, rank: module[0].data[-1, -1].add_(0.01 * rank))


def test_a_new_layer_gets_the_weights_of_worker_0():
    first = torch.arange(6.0).view(2, 3).t()
    found = train(1, lambda module, rank: module.append(first + rank))
    assert torch.equal(found, torch.stack([first, first]))


@pytest.mark.parametrize("steps", [2, 3])
def test_equal_gradients_are_named_at_the_third_time(steps, caplog):
    train(steps)
    assert ("the same batches" in caplog.text) == (steps == 3)
