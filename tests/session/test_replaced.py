"""A rule notices what the script does to the weights between two steps."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from attached_run import Run, build, flat, on_workers
from torch import nn

from arignote.base.errors import UserError
from arignote.config.rule_spec import rule_spec
from arignote.rules.periodic import Periodic


class Extrapolating(Periodic):
    """A user's rule that keeps a copy of the weights."""

    def start(self, replica):
        super().start(replica)
        self.adopt(replica)

    def adopt(self, replica):
        self.old = [vector.clone() for vector in replica.parameters]

    def round(self, replica, weight):
        self.average(replica.parameters, weight)
        for vector, old in zip(replica.parameters, self.old, strict=True):
            old.copy_(vector.add_(vector - old, alpha=0.5))


PERIODIC = [
    "diloco:period=4",
    "streaming-diloco:period=4,fragments=2,delay=3",
    "slowmo:period=4",
    "sparseloco:period=4,k=8",
    "easgd-sync:period=4",
    "local-sgd:period=2/diloco:period=4",
    "trickle:one_in=1,delay=2",
    rule_spec(Extrapolating, period=4),
]
IN_STEP = [*PERIODIC, "local-sgd:period=4", "bsp/diloco:period=4", "bsp:scheme=weights"]
IN_STEP += ["sgp:overlap=2"]
ASYNCHRONOUS = ["asgd", "easgd:period=2", "gosgd:p=1", "adpsgd"]


def assert_all_are(found, wanted):
    torch.testing.assert_close(found, wanted.expand_as(found), rtol=0, atol=1e-6)


@pytest.mark.parametrize("rule", IN_STEP, ids=str)
def test_a_load_after_attach_is_like_one_before(rule):
    def work(comm):
        run = Run(comm, rule)
        run.module.load_state_dict(build(1).state_dict())
        return run.train(9).end()

    assert torch.equal(on_workers(work), on_workers(lambda comm: Run(comm, rule, 1).train(9).end()))


@pytest.mark.parametrize("rule", IN_STEP + ASYNCHRONOUS, ids=str)
@pytest.mark.parametrize("steps", [0, 5, 8])
@pytest.mark.parametrize("loaders", [(0, 1, 2), (1,)])
def test_loaded_weights_stay_without_a_learning_rate(rule, steps, loaders, caplog):
    def work(comm):
        run = Run(comm, rule).train(steps)
        comm.synchronize("all have trained")
        if comm.rank in loaders:
            run.module.load_state_dict(build(1).state_dict())
        at_once = run.agreed()
        run.train(12, rate=0)
        if rule in ASYNCHRONOUS:
            run.agreed()
            run.train(2, rate=0)
        return torch.stack([at_once, *run.end()])

    if rule == "bsp/diloco:period=4" and steps and len(loaders) == 1:
        with pytest.raises(UserError, match="out of sync"):
            on_workers(work)
        return
    found = on_workers(work)
    if rule == "easgd:period=2" and len(loaders) == 1:
        assert "only 1 of 3 workers loaded" in caplog.text
        found = found[:, 0]
    assert_all_are(found, flat(build(1)))


@pytest.mark.parametrize("rule", ["gosgd:p=1", "adpsgd"])
def test_messages_from_before_a_load_are_not_mixed_in(rule):
    def work(comm):
        run = Run(comm, rule).train(5)
        comm.synchronize("all have trained")  # The last messages are still under way.
        run.module.load_state_dict(build(1).state_dict())
        return run.train(3, rate=0).end()

    assert_all_are(on_workers(work), flat(build(1)))


@pytest.mark.parametrize("rule", PERIODIC, ids=str)
def test_a_layer_that_is_initialized_again_starts_anew(rule):
    def work(comm):
        run = Run(comm, rule).train(6)
        run.module[2].weight.data.fill_(0.1 * comm.rank)
        run.train(14, rate=0)
        common = [state.clone() for state in run.rule.common_state()]
        return torch.cat([run.end()[1, -17:-1], *common])

    found = on_workers(work)
    assert_all_are(found[:, :16], torch.tensor(0.1))
    assert torch.equal(found[0], found[1]) and torch.equal(found[0], found[2])


@pytest.mark.parametrize("rule", PERIODIC[:3] + PERIODIC[4:5])
def test_the_other_layers_keep_their_state(rule):
    def work(comm, resets):
        run = Run(comm, rule).train(6)
        if resets:
            nn.init.zeros_(run.module[2].weight)
        return run.train(8, rate=0).end()[:, :-17]

    with_reset, without = (on_workers(lambda comm, r=r: work(comm, r)) for r in (True, False))
    assert torch.equal(with_reset, without)


def test_a_return_to_weights_of_a_few_steps_ago():
    def work(comm):
        run = Run(comm, "diloco:period=4").train(4)
        best, wanted = copy.deepcopy(run.module.state_dict()), flat(run.module)
        run.train(4).module.load_state_dict(best)
        return run.train(8, rate=0).end() - wanted

    assert_all_are(on_workers(work), torch.tensor(0.0))


@pytest.mark.parametrize("rule", IN_STEP, ids=str)
def test_weights_that_are_swapped_in_and_out_change_no_bit(rule):
    def work(comm, swaps):
        run = Run(comm, rule)
        for _ in range(4):
            own = copy.deepcopy(run.train(3).module.state_dict())
            if swaps:
                run.module.load_state_dict(build(1).state_dict())
                assert torch.equal(run.agreed(), flat(build(1)))
                run.replica.rule_state()
                run.module.load_state_dict(own)
        return run.end()

    swapped, plain = (on_workers(lambda comm, s=s: work(comm, s)) for s in (True, False))
    assert torch.equal(swapped, plain)


HABITS = {
    "clip": lambda p: p.clamp_(-0.05, 0.05),
    "clip rarely": lambda p: p.clamp_(-0.4, 0.4),
    "decay": lambda p: p.mul_(0.95),
    "normalize": lambda p: p.div_(p.norm()),
    "prune": lambda p: p.mul_(p.abs() > 0.1),
}


@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.parametrize("rule", ["diloco:period=4", "easgd-sync:period=2"])
def test_a_change_after_every_step_is_a_part_of_it(rule, habit, monkeypatch):
    def change(module):
        for parameter in module.parameters():
            HABITS[habit](parameter)

    def work(comm):
        return Run(comm, rule).train(30, after=change).end()

    watched = on_workers(work)
    monkeypatch.setattr(Periodic, "_follows_script", False)
    assert torch.equal(watched, on_workers(work))


@pytest.mark.parametrize("rule", [*PERIODIC[:-1], "sgp"])
@pytest.mark.parametrize("steps_after_load", [0, 1])
def test_a_state_from_after_a_load_resumes_exactly(rule, steps_after_load):
    def work(comm):
        run = Run(comm, rule).train(5)
        run.module.load_state_dict(build(1).state_dict())
        run.train(steps_after_load)
        weights, state = copy.deepcopy((run.module.state_dict(), run.replica.rule_state()))
        wanted = run.train(9).end()
        resumed = Run(comm, rule, 2)
        resumed.module.load_state_dict(weights)
        resumed.replica.load_rule_state([state], same_workers=True)
        return resumed.train(9).end() - wanted

    assert not on_workers(work).any()


@pytest.mark.parametrize("rule", ["local-sgd:period=8", "diloco:period=8", "trickle:one_in=3"])
@pytest.mark.parametrize("every", [4, 5])
def test_a_lookahead_in_the_loop_is_no_load_by_some_workers(rule, every, caplog):
    def work(comm):
        run = Run(comm, rule)
        slow = [parameter.detach().clone() for parameter in run.module.parameters()]
        for _ in range(16):
            run.train(every, rate=0.02 * (1 + comm.rank))
            for parameter, kept in zip(run.module.parameters(), slow, strict=True):
                parameter.data.copy_(kept.lerp_(parameter.data, 0.5))
        return run.end()

    on_workers(work, 2)
    assert "only some workers" not in caplog.text
    assert caplog.text.count("as the Lookahead optimizer does") <= 1


def test_a_state_within_the_consensus_has_no_replaced_weights():
    def work(comm):
        run = Run(comm, "easgd-sync:period=50").train(20)
        with run.replica.consensus():
            assert not run.replica.rule_state().keys() & {"replaced", "recent_changes"}
        return run.end()

    on_workers(work)


@pytest.mark.parametrize("rule", ASYNCHRONOUS)
def test_asynchronous_workers_agree_before_the_first_epoch(rule):
    def work(comm):
        run = Run(comm, rule)
        if comm.rank == 0:
            run.module.load_state_dict(build(1).state_dict())
        run.replica._session.weights.replaced.before_first_epoch(True)
        return run.train(4, rate=0).end()

    assert_all_are(on_workers(work), flat(build(1)))


@pytest.mark.parametrize("rule", ["diloco:period=4", "easgd:period=1", "gosgd"])
def test_the_engine_follows_a_callback(rule, monkeypatch):
    monkeypatch.setattr("arignote.session.replaced.ReplacedWeights.before_step", lambda *_, **__: 0)

    def work(comm):
        run = Run(comm, rule).train(6)
        with run.replica._session.engine.following(run.replica._session.replica):
            run.module.load_state_dict(build(1).state_dict())
        run.replica._session.weights.replaced = None
        return run.train(8, rate=0).end()

    assert_all_are(on_workers(work), flat(build(1)))


def test_a_small_change_after_a_resume_is_judged_as_without_it():
    def shrink(run):
        for parameter in run.module.parameters():
            parameter.data.mul_(0.999)
        return run

    def work(comm, resumes):
        run = Run(comm, "diloco:period=4").train(8)
        if resumes:
            state, weights = copy.deepcopy([run.replica.rule_state(), run.module.state_dict()])
            run.end()
            run = Run(comm, "diloco:period=4")
            run.module.load_state_dict(weights)
            run.replica.load_rule_state([state], same_workers=True)
        return shrink(run).train(8).end()

    assert torch.equal(*(on_workers(partial(work, resumes=resumes)) for resumes in (False, True)))
