"""Trickle changes its amount during a run, with threads as workers and a scripted clock."""

from __future__ import annotations

import copy
import re
import threading

import pytest
import rule_setup
import torch
from attached_run import Run
from thread_communicator import run_threads, thread_comms

from arignote.base.file_traffic import FileTraffic
from arignote.comm.gathers import Gathers
from arignote.rules import trickle
from arignote.rules.base import StepInput
from arignote.rules.trickle import amount, choice
from arignote.rules.trickle.amount import Amount, GatherCost
from arignote.rules.trickle.follower import Follower

AMOUNTS = [Amount(3, 3), Amount(361, 1), Amount(1, 4), Amount(15, 2)]


def on_hosts(work, hosts="abc"):
    return run_threads(thread_comms(len(hosts), hosts=hosts), work)


def amount_of(rule):
    return getattr(rule, "outer", rule)._state.choice.amount


class Simulated(threading.local):
    """The time of one worker, and how long it finds the messages arriving."""

    now = 0.0
    transfer_seconds = 0.1
    sees_files = False


@pytest.fixture
def simulated(monkeypatch):
    """Script the times. The trial finds a link that needs a tenth of a second for a message."""
    own = Simulated()
    monkeypatch.setattr(trickle.Trickle, "_clock", staticmethod(lambda: own.now))
    monkeypatch.setattr(Gathers, "seconds_between", lambda *_: own.transfer_seconds)
    monkeypatch.setattr(amount, "measure", lambda _, size: GatherCost(0.0, 10 * size))
    return own


@pytest.fixture
def restless(monkeypatch):
    """Let the amount change after every third timing."""

    def observe(follower, _):
        follower._steps += 1
        if follower._steps % 3:
            return None
        follower.amount = AMOUNTS[(AMOUNTS.index(follower.amount) + 1) % len(AMOUNTS)]
        return GatherCost(0.0, 1e6), 1.0

    monkeypatch.setattr(amount, "measure", lambda *_: GatherCost(0.0, 1e6))
    monkeypatch.setattr(amount, "choose", lambda *_: AMOUNTS[0])
    monkeypatch.setattr(Follower, "observe", observe)


def train(run, simulated, steps):
    """Make steps of one second, and return the amount after each."""
    amounts = []
    for _ in range(steps):
        simulated.now += 1
        amounts.append(amount_of(run.train(1).rule))
    return amounts


@pytest.mark.parametrize(("rule", "hosts"), [("trickle", "abc"), ("bsp/trickle", "aabb")])
def test_all_workers_follow_what_one_has_measured(rule, hosts, simulated, caplog):
    def work(comm):
        run = Run(comm, rule)
        amounts = train(run, simulated, 20)
        if comm.rank == 2:
            simulated.transfer_seconds = 0.9
        amounts += train(run, simulated, 30)
        return amounts, run.end()[1]

    amounts, common = zip(*on_hosts(work, hosts), strict=True)
    assert all(own == amounts[0] for own in amounts)
    assert (amounts[0][19].delay, amounts[0][-1].delay) == (1, 2)
    assert rule_setup.same_bits(common, [common[0]] * len(hosts))
    (step,) = re.findall(
        r"retuned at step (\d+) for a step time of 1,000 ms and.*delay=2", caplog.text
    )
    assert amounts[0].index(amounts[0][-1]) + 1 == int(step)


@pytest.mark.parametrize(("rule", "hosts"), [("trickle", "abc"), ("bsp/trickle", "aabb")])
def test_the_link_is_not_judged_while_files_fill_it(rule, hosts, simulated, monkeypatch):
    monkeypatch.setattr(FileTraffic, "has_disturbed", lambda _: simulated.sees_files)

    def work(comm):
        run, delays = Run(comm, rule), []
        for has_files, seconds in [(True, 0.9), (False, 0.1), (True, 0.9), (False, 0.9)]:
            simulated.sees_files = has_files and comm.rank == 2
            simulated.transfer_seconds = seconds
            last = train(run, simulated, 20)[-1]
            delays.append(last and last.delay)
        return delays, run.end()[1]

    delays, common = zip(*on_hosts(work, hosts), strict=True)
    assert all(own == [None, 1, 1, 2] for own in delays)
    assert rule_setup.same_bits(common, [common[0]] * len(hosts))


@pytest.mark.parametrize(
    ("rule", "hosts"), [("trickle:one_in=15,delay=1", "ab"), ("trickle", "aa")]
)
def test_fixed_options_and_one_host_keep_the_amount(rule, hosts, simulated):
    def work(comm):
        run = Run(comm, rule)
        simulated.transfer_seconds = 0.9
        amounts = train(run, simulated, 30)
        run.end()
        return set(amounts) - {None}

    assert on_hosts(work, hosts) == [{(15, 1)}] * 2


@pytest.mark.parametrize("is_released", [False, True])
def test_a_resumed_run_follows_the_link_unless_0_3_0_has_stored_it(is_released, simulated):
    def resumed(run):
        state = copy.deepcopy(run.rule.state_dict())
        if is_released and run.rule.steps == 10:
            del state["timings"]
        run.end()
        new = Run(run.comm, "trickle")
        new.rule.load_state_dict(state)
        assert len(new.rule._transport.in_flight) == 1
        return new

    def work(comm):
        run = Run(comm, "trickle")
        train(run, simulated, 10)
        run = resumed(run)
        train(run, simulated, 2)
        run = resumed(run)
        simulated.transfer_seconds = 0.9
        last = train(run, simulated, 30)[-1]
        run.end()
        return last.delay

    assert on_hosts(work, "ab") == [1 if is_released else 2] * 2


@pytest.mark.usefixtures("restless")
@pytest.mark.parametrize(("rule", "hosts"), [("trickle", "abc"), ("bsp/trickle", "aabb")])
def test_a_change_loses_no_work(rule, hosts):
    """With SGD, the mean of the workers' weights moves by their mean step."""

    def work(comm):
        opened, replica = rule_setup.make(rule, comm, "asa")
        generator = torch.Generator().manual_seed(comm.rank)
        unmixed = replica.parameters[0].clone()
        amounts = set()
        for _ in range(40):
            gradient = torch.randn(49, generator=generator, dtype=torch.float64)
            replica.gradients[0].copy_(gradient)
            unmixed -= rule_setup.RATE * gradient
            opened.step(replica, StepInput(1))
            amounts.add(amount_of(opened))
        assert amounts >= set(AMOUNTS)
        opened.finish(replica)
        common = getattr(opened, "outer", opened).common_state()[0]
        return torch.stack([replica.parameters[0], unmixed, common])

    own, unmixed, common = torch.stack(on_hosts(work, hosts)).unbind(1)
    torch.testing.assert_close(own.mean(0), unmixed.mean(0), rtol=0, atol=1e-5)
    assert (own - common).norm() < 0.7 * (unmixed - unmixed.mean(0)).norm()
    assert rule_setup.same_bits(common, [common[0]] * len(hosts))


@pytest.mark.usefixtures("restless")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_with_equal_steps_the_changes_leave_the_weights_of_one_process(dtype):
    def work(comm):
        rule, replica = rule_setup.make("trickle", comm, "asa", dtype)
        replica.optimizer.param_groups[0]["weight_decay"] = 0.1
        for step in range(40):
            weights = replica.parameters[0].double().numpy()
            replica.gradients[0].copy_(torch.from_numpy(rule_setup.gradient(weights, 0, step)))
            rule.step(replica, StepInput(1))
        rule.finish(replica)
        return replica.parameters[0]

    (alone,) = on_hosts(work, "a")
    for own in on_hosts(work, "ab"):
        torch.testing.assert_close(own, alone, rtol=0, atol=1e-5)


@pytest.mark.usefixtures("restless")
@pytest.mark.parametrize("asked", range(6, 14))
def test_a_change_does_not_lose_a_request_to_stop(asked):
    def work(comm):
        rule, replica = rule_setup.make("trickle", comm, "asa")
        inputs = [StepInput(1, stop=(step, comm.rank) == (asked, 1)) for step in range(20)]
        stops = [rule.step(replica, step_input).stop for step_input in inputs]
        rule.finish(replica)
        return stops

    first, second = on_hosts(work, "ab")
    assert first == second
    assert sum(first) == 1


@pytest.mark.usefixtures("restless")
@pytest.mark.parametrize("steps", [12, 13, 14, 15])
def test_a_checkpoint_near_a_change_has_the_amount_and_the_messages(steps):
    def work(comm):
        run = Run(comm, "trickle", kind=torch.optim.AdamW).train(steps)
        parts = run.module.state_dict(), run.optimizer.state_dict(), run.replica.rule_state()
        weights, optimizer, state = copy.deepcopy(parts)
        resumed = Run(comm, "trickle", 2, kind=torch.optim.AdamW)
        resumed.module.load_state_dict(weights)
        resumed.optimizer.load_state_dict(optimizer)
        resumed.replica.load_rule_state([state], same_workers=True)
        assert amount_of(resumed.rule) == amount_of(run.rule)
        ends = []
        for one in (run, resumed):
            one.rule._state.choice.follow = lambda *_: None
            ends.append(one.train(6).end())
        return torch.equal(*ends)

    assert all(on_hosts(work, "ab"))


@pytest.mark.usefixtures("restless")
def test_a_long_run_prints_few_of_its_changes(monkeypatch, caplog):
    monkeypatch.setattr(choice, "_PRINTED_CHANGES", 2)
    on_hosts(lambda comm: Run(comm, "trickle").train(100).end(), "ab")
    steps = [int(step) for step in re.findall(r"retuned at step (\d+)", caplog.text)]
    assert len(steps) == 4
    assert steps[3] >= 2 * steps[2] >= 4 * steps[1]
    assert caplog.text.count("reported less often") == 1
    assert caplog.text.count("Use gradient accumulation") == 1


@pytest.mark.parametrize(
    ("rule", "hosts", "lines"),
    [
        ("trickle", "aab", 1),
        ("trickle", "abc", 0),
        ("trickle", "aaa", 0),
        ("bsp/trickle", "aab", 0),
    ],
)
def test_workers_that_share_a_link_are_told_of_two_levels(rule, hosts, lines, caplog):
    on_hosts(lambda comm: Run(comm, f"{rule}:one_in=3,delay=1").train(5).end(), hosts)
    assert caplog.text.count("over the network. Use the rule bsp/trickle") == lines
