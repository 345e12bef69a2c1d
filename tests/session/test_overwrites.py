"""Whatever undoes the exchange is named, and nothing else is."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn, optim

from arignote.base.errors import UserError
from arignote.replica.probe import Probe
from arignote.session.masters import MasterWeights
from arignote.session.overwrites import OverwriteCheck
from arignote.session.session import Session


class Custom(optim.Optimizer):
    def __init__(self, parameters, update):
        super().__init__(parameters, {})
        self.update = update

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            self.update(parameter, self.state[parameter])


def dual_averaging(weights, state):
    total = state.setdefault("total", -2 * weights)
    weights.copy_(total.add_(weights.grad) / -2)


def lookahead(weights, state):
    slow = state.setdefault("slow", weights.clone())
    state["steps"] = state.get("steps", 0) + 1
    weights.sub_(0.3 * weights.grad)
    if state["steps"] % 5 == 0:
        weights.copy_(slow.lerp_(weights, 0.5))


def with_master(weights, state):
    weights.copy_(state.setdefault("master", weights.double()).sub_(0.5 * weights.grad))


def kahan(weights, state):
    rest = state.setdefault("rest", torch.zeros_like(weights)).sub_(0.5 * weights.grad)
    old = weights.clone()
    weights.add_(rest)
    rest.add_(old - weights)


def custom(update):
    return lambda parameters: [Custom(parameters, update)]


def sgd(parameters):
    return [optim.SGD(parameters, 0.5)]


class Worker:
    """It sees only every second feature."""

    def __init__(self, rank, make):
        torch.manual_seed(0)
        self.module = nn.Sequential(nn.Linear(32, 16, bias=False), nn.Linear(16, 8, bias=False))
        self.truth = torch.randn(32, 8) / 32**0.5
        self.seen = torch.arange(32) % 2 == rank
        self.parameters = list(self.module.parameters())
        self.optimizers = make(self.parameters)
        self.masters = MasterWeights(self.parameters)
        self.check = OverwriteCheck(self.module, self.parameters, self.masters)

    def update(self):
        inputs = torch.randn(32, 32) * self.seen
        self.module.zero_grad()
        (self.module(inputs) - inputs @ self.truth).square().mean().backward()
        for optimizer in self.optimizers:
            self.check.before_update()
            self.masters.before_update(optimizer)
            optimizer.step()
            self.masters.after_update(optimizer)
        return self.check.after_update(self.optimizers)


def warnings_of(make, period=2, steps=24, script=lambda step, worker: None):
    """Train two workers with local SGD, and return worker 0's warnings by step."""
    workers = [Worker(rank, make) for rank in range(2)]
    said = {}
    for step in range(1, steps + 1):
        said[step], _ = [worker.update() for worker in workers]
        if step % period == 0:
            for one, other in zip(*(worker.parameters for worker in workers), strict=True):
                other.data.copy_(one.data.lerp_(other.data, 0.5))
        for worker in workers:
            worker.masters.follow_weights()
            worker.check.after_exchange()
            script(step, worker)
    return {step: warning for step, warning in said.items() if warning}


def test_weights_that_are_computed_from_the_state_are_named_once():
    ((step, warning),) = warnings_of(custom(dual_averaging), period=4).items()
    assert step <= 20
    assert "The optimizer or the script is overwriting" in warning
    assert ".weight" in warning
    assert warning.endswith("Use the rule bsp instead.")


def test_under_auto_the_last_step_can_stop_the_run_even_if_the_model_is_freed(monkeypatch):
    (step,) = warnings_of(custom(dual_averaging), period=4)
    monkeypatch.setenv("ARIGNOTE_RULE", "auto")
    workers = []
    warnings_of(custom(dual_averaging), 4, step - 1, lambda _, worker: workers.append(worker))
    session = SimpleNamespace(
        check_at_end=lambda: workers[0].check.at_end(workers[0].optimizers),
        _note_weights=lambda: None,
        attachment=SimpleNamespace(on_leave=[]),
    )
    Session.__del__(session)
    with pytest.raises(UserError, match=r"was undone by the next step .*=qsgd instead"):
        session.attachment.on_leave.pop()()


def test_one_of_two_optimizers_is_enough():
    def make(parameters):
        return [Custom(parameters[1:], dual_averaging), optim.SGD(parameters[:1], 0.5)]

    (warning,) = warnings_of(make, period=4).values()
    assert "other workers to 1.weight" in warning


@pytest.mark.parametrize(("first_step", "last_step"), [(1, 20), (70, 150)])
def test_a_script_that_overwrites_from_a_private_copy_is_named(first_step, last_step):
    def script(step, worker):
        for parameter in worker.parameters if step >= first_step else ():
            private = vars(worker).setdefault("private", {})
            values = private.setdefault(parameter, parameter.data.clone())
            parameter.data.copy_(values.sub_(0.5 * parameter.grad).tanh())

    (step,) = warnings_of(sgd, period=4, steps=last_step, script=script)
    assert step > first_step


def test_a_tensor_that_is_nearly_the_weights_is_named_with_its_key():
    ((step, warning),) = warnings_of(custom(lookahead)).items()
    assert step == 2
    assert "optimizer.state[...]['slow']" in warning
    assert "If the optimizer overwrites" in warning


def test_a_list_of_slow_weights_is_named():
    def make(parameters):
        optimizer = optim.SGD(parameters, 0.1)
        optimizer.slow = [p.detach().clone() for p in parameters]
        return [optimizer]

    (warning,) = warnings_of(make, steps=4).values()
    assert "optimizer.slow[...]" in warning


HARMLESS = {
    "momentum": lambda p: [optim.SGD(p, 1.0, 0.9)],
    "high rate": lambda p: [optim.SGD(p, 2.0)],
    "ASGD": lambda p: [optim.ASGD(p, 0.5, t0=0)],
    "Kahan": custom(kahan),
    "master": custom(with_master),
    **{
        name: lambda p, name=name: [getattr(optim, name)(p, 0.03)]
        for name in ("Adam", "AdamW", "RMSprop", "Adagrad", "Adafactor", "Rprop", "Muon")
    },
}


@pytest.mark.parametrize("name", HARMLESS)
def test_optimizers_that_keep_the_exchange_are_not_named(name):
    assert warnings_of(HARMLESS[name]) == {}


@pytest.mark.parametrize("habit", ["clipping", "pruning"])
def test_elements_that_the_script_pins_do_not_count(habit):
    def steady(weights, state):
        weights.sub_(state.setdefault("gradient", torch.randn_like(weights)))

    def script(step, worker):
        for parameter in worker.parameters:
            if habit == "clipping":
                parameter.data.clamp_(-0.01, 0.01)
            else:
                parameter.data[1:] = 0

    assert warnings_of(custom(steady), period=1, script=script) == {}


def test_later_it_looks_only_after_powers_of_two(monkeypatch):
    looks = set()
    now = [1]
    read = Probe.read
    monkeypatch.setattr(Probe, "read", lambda probe: looks.add(now[-1]) or read(probe))
    warnings_of(sgd, period=4, steps=140, script=lambda step, _: now.append(step + 1))
    assert {step for step in looks if step > 50} == {64, 65, 66, 128, 129, 130}
