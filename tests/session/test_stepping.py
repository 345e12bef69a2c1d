"""Every real step of an optimizer runs the rule, however the script reaches it."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from attached_run import Run, on_workers
from thread_communicator import run_threads, thread_comms

from arignote.rules.local_sgd import LocalSGD


class Halved(torch.optim.SGD):
    def step(self, closure=None):
        loss = super().step(closure)
        self.param_groups[0]["params"][0].data.mul_(0.5)
        return loss


@pytest.mark.parametrize("rule", ["bsp", "bsp:scheme=weights", "diloco:period=2", "sgp:overlap=1"])
@pytest.mark.parametrize("way", ["plain", "subclass", "closure", "scaler", "fused scaler"])
def test_a_step_that_was_kept_from_before_attach(rule, way):
    torch.optim.SGD([torch.zeros(1)])  # From now on, `super().step()` runs the hooks too.

    def kind(parameters, rate):
        if way == "subclass":
            return Halved(parameters, rate)
        return torch.optim.AdamW(parameters, rate, fused=way == "fused scaler")

    def work(comm, keeps_step):
        run = Run(comm, rule, kind=kind, keeps_step=keeps_step)
        run.optimizer.step = run.step
        scaler = torch.amp.GradScaler("cpu", enabled="scaler" in way)
        for step in range(6):
            overflows = "scaler" in way and step == 2 and comm.rank == 1

            def closure(factor=float("inf") if overflows else 1.0):
                run.optimizer.zero_grad()
                scaler.scale(run.loss() * factor).backward()

            if way == "closure":
                run.step(closure)
            else:
                closure()
                scaler.step(run.optimizer)
                scaler.update()
        return run.rule.steps, run.end()

    kept, replaced = (run_threads(thread_comms(2), lambda c, k=k: work(c, k)) for k in (1, 0))
    for (steps, found), (wanted_steps, wanted) in zip(kept, replaced, strict=True):
        assert steps == wanted_steps >= 5
        assert torch.equal(found, wanted)


def test_the_attribute_of_ddp_is_like_no_sync():
    def work(comm, by_attribute):
        run = Run(comm, "bsp")
        for is_last in (False, False, True):
            if by_attribute:
                run.module.require_backward_grad_sync = is_last
            with nullcontext() if is_last or by_attribute else run.replica.no_sync():
                run.loss().backward()
        run.step()
        assert run.replica._session.averaging.exchanges == 1
        return run.end()

    assert torch.equal(*(on_workers(lambda comm, b=b: work(comm, b)) for b in (True, False)))


@pytest.mark.parametrize(
    ("rule", "steps", "warns"),
    [
        ("diloco:period=4", 3, True),
        ("easgd:period=4", 3, True),
        ("diloco:period=4", 4, False),
        ("diloco:period=4", 0, False),
        ("bsp/diloco:period=4", 3, False),
    ],
)
def test_a_run_that_is_shorter_than_the_period(rule, steps, warns, caplog):
    run_threads(
        thread_comms(2), lambda c: Run(c, rule).train(steps).replica._session.attachment.close(c)
    )
    assert caplog.text.count("every 4 steps, but training ended after only 3") == warns


def test_a_rule_may_learn_only_at_its_start_that_it_needs_the_old_weights(monkeypatch):
    """So does easgd, whose momentum would otherwise see no step."""

    def update(rule, replica, step_input):
        before = replica.parameters[0].clone()
        rule.local_step(replica, step_input)
        assert not torch.equal(before, replica.parameters[0])

    has_started = property(lambda rule: "has_started" in vars(rule))
    start = LocalSGD.start
    monkeypatch.setattr(
        LocalSGD, "start", lambda r, x: (start(r, x), vars(r).update(has_started=1))
    )
    monkeypatch.setattr(LocalSGD, "_looks_before_update", has_started)
    monkeypatch.setattr(LocalSGD, "update", update)
    on_workers(lambda comm: Run(comm, "local-sgd:period=2").train(2).end(), 2)
