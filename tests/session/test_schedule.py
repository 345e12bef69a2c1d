"""The checks look at few steps, but a layer that an optimizer trains is never left unexchanged."""

from __future__ import annotations

import pytest
import torch
from attached_run import attach_to, build, on_workers

from arignote.base.errors import UserError
from arignote.config.rule_spec import rule_spec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.session import schedule


def test_the_schedule_thins_out():
    due = [step for step in range(1, 100) if schedule.is_due(step)]
    assert due == [1, 2, 3, 4, 8, 16, 32, 64]
    assert [schedule.next_due(step) for step in (*due, 9)] == [*due[1:], 128, 16]


class Frozen:
    """The first layer is frozen, and the optimizer `has` it or not."""

    def __init__(self, comm, *, has):
        self.module, spec = build(0), rule_spec("local-sgd:period=2")
        self.module[0].requires_grad_(False)
        self.optimizer = torch.optim.SGD((self.module if has else self.module[2]).parameters(), 0.1)
        rule = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
        self.session = attach_to(self.module, (self.optimizer,), rule, spec.name)._session

    def train(self, steps):
        for _ in range(steps):
            self.module(torch.ones(2, 8)).sum().backward()
            self.optimizer.step()
            self.module.zero_grad()
        return self


@pytest.mark.parametrize(("has", "adds", "steps"), [(1, 0, 0), (0, 1, 0), (0, 0, 5)])
def test_an_unfrozen_layer_is_refused_at_once_if_an_optimizer_has_it(has, adds, steps):
    def work(comm):
        run = Frozen(comm, has=has).train(10)
        run.module[0].requires_grad_()
        if adds:
            run.optimizer.add_param_group({"params": list(run.module[0].parameters())})
        run.train(steps)
        with pytest.raises(UserError, match="layers were added, unfrozen or replaced"):
            run.train(1)
        return torch.zeros(1)

    on_workers(work, 2)


@pytest.mark.parametrize("unfreezes", [False, True])
def test_the_end_names_a_layer_that_was_unfrozen_since_the_last_look(unfreezes, caplog):
    def work(comm):
        run = Frozen(comm, has=False).train(10)
        run.module[0].requires_grad_(unfreezes)
        run.train(2).session.attachment.leave_alone()
        return torch.zeros(1)

    on_workers(work, 2)
    assert caplog.text.count("were added or unfrozen after local-sgd started") == unfreezes
