"""A run says once that the link is the problem, and never blames it for something else."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from rule_setup import gradient, make, same_bits, weights
from thread_communicator import run_threads, thread_comms

from arignote.comm.base import LinkRate
from arignote.engine.engine import Engine, StopFlag
from arignote.recorder.phases import PHASES
from arignote.rules.base import StepInput
from arignote.script.replica import CHOICES

SLOW_LINK = {"calc": 1.0, "sync": 1.0, "comm": 8.0}


def run(text, hosts, phases, steps=20, exchange="auto", mbit=10, rule_option="--rule {}"):
    """Return the lines with their steps, and each worker's weights and number of collectives.

    `phases(rank, step)` are the seconds of a step; the real ones do not count.
    """
    said = []
    in_script = rule_option != "--rule {}"

    def work(comm):
        comm.link_rate = LinkRate(mbit, "measured")
        rule, replica = make(text, comm, exchange)
        rule.recorder.end = lambda phase: None

        def event(kind, message="", **_):
            said.extend([(step + 1, message)] if kind == "warning" else [])

        engine = Engine(rule, SimpleNamespace(event=event), StopFlag(), rule_option=rule_option)
        for step in range(steps):
            for phase in PHASES:
                rule.recorder.seconds[phase] += phases(comm.rank, step).get(phase, 0.0)
            x = replica.parameters[0].numpy()
            replica.gradients[0].copy_(torch.from_numpy(gradient(x, comm.rank, step)))
            step_input = StepInput(1 + (comm.rank + step) % 3)
            if in_script and rule.exchanges_gradients:
                engine.average(replica, step_input)
                step_input = StepInput(step_input.samples, is_averaged=True)
            engine.step(replica, step_input)
        rule.finish(replica)
        return replica.parameters[0].clone(), comm.collectives

    found = run_threads(thread_comms(len(hosts), hosts=hosts), work)
    return said, *zip(*found, strict=True)


@pytest.mark.parametrize(
    ("form", "hosts", "option"),
    [
        ("--rule {}", "ab", "--rule trickle"),
        ("ARIGNOTE_RULE={}", "aabb", "ARIGNOTE_RULE=bsp/trickle"),
        (CHOICES.advice.rule_option, "ab", 'attach(..., rule="trickle")'),
    ],
)
def test_one_line_with_the_speed_and_the_option(form, hosts, option):
    said, found, _ = run("bsp", hosts, lambda rank, step: SLOW_LINK, rule_option=form)
    line = (
        "the workers spend 90% of their time waiting for the network, so 2 hosts are about 0.2 "
        f"times as fast as one machine. Consider using {option}, which sends only as much data as "
        "the network can transfer during each step. Note that the result will no longer be exact."
    )
    assert said == [(4, line)]
    assert same_bits(found, weights("bsp", hosts, 20, exchange="auto"))


@pytest.mark.parametrize(("exchange", "more"), [("", ""), ("ring", " with the exchange auto")])
def test_a_script_that_can_have_auto_is_advised_that(monkeypatch, exchange, more):
    monkeypatch.setenv("ARIGNOTE_EXCHANGE", exchange)
    said, *_ = run("bsp", "aabb", lambda rank, step: SLOW_LINK, rule_option="--rule auto")
    assert (
        f"as one machine. Consider using --rule auto{more}, which quantizes the gradients and, "
        in said[0][1]
    )


def late(is_late):
    return {"calc": 9.0, "comm": 1.0} if is_late else {"calc": 1.0, "sync": 8.0, "comm": 1.0}


@pytest.mark.parametrize(
    "phases",
    [
        lambda rank, step: late(rank == 2),
        lambda rank, step: late(rank == step % 3),
        lambda rank, step: {"calc": 1.0, "wait": 8.0, "comm": 1.0},
        lambda rank, step: {"calc": 1.0, "comm": 900.0 if step in (0, 2) else 0.9},
        lambda rank, step: {phase: seconds / 1000 for phase, seconds in SLOW_LINK.items()},
        lambda rank, step: {},
    ],
    ids=["a slow worker", "slow in turns", "data", "two hiccups", "a short run", "no time"],
)
def test_the_link_is_not_blamed_for_other_waits(phases):
    assert run("bsp", "abc", phases)[0] == []


def test_a_link_that_slows_down_is_found_with_few_collectives():
    def phases(rank, step):
        return SLOW_LINK if step >= 34 else {"calc": 1.0}

    said, _, more = run("bsp", "ab", phases, steps=130)
    assert [step for step, _ in said] == [64]
    at_once, _, fewer = run("bsp", "ab", lambda rank, step: SLOW_LINK, steps=130)
    assert (len(at_once), more[0] - fewer[0]) == (1, 4)


@pytest.mark.parametrize(
    ("rule", "hosts", "step"),
    [
        ("local-sgd:period=3", "ab", 12),
        ("bsp/diloco:period=2", "aabb", 8),
        ("streaming-diloco:period=4,fragments=2", "ab", 8),
        ("bsp:delay=1", "ab", 4),
    ],
)
def test_rules_that_are_not_exact(rule, hosts, step):
    said, found, _ = run(rule, hosts, lambda rank, step: {"calc": 1.0, "comm": 3.0})
    assert [at for at, _ in said] == [step]
    assert "75% of their time waiting for the network, so 2 hosts are about 0.5 times" in said[0][1]
    assert said[0][1].endswith("Note that it changes the training result.")
    assert same_bits(found, weights(rule, hosts, 20, exchange="auto"))


def test_the_time_of_a_codec_is_not_that_of_a_fast_link():
    def lines(mbit):
        return run("bsp", "ab", lambda rank, step: SLOW_LINK, exchange="asa:fp16", mbit=mbit)[0]

    assert lines(10_000) == []
    assert "--rule trickle with the exchange auto, which sends" in lines(10)[0][1]


@pytest.mark.parametrize(("rule", "hosts"), [("bsp", "aa"), ("sgp", "ab"), ("trickle", "ab")])
def test_one_host_and_workers_that_never_meet_are_not_watched(rule, hosts):
    assert run(rule, hosts, lambda rank, step: SLOW_LINK)[0] == []
