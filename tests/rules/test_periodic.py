"""Rules with rounds of all workers, against NumPy: local-sgd, post-local, slowmo, diloco, swap."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from rule_setup import (
    FIRST,
    RATE,
    gradient,
    make,
    resumed,
    same_bits,
    samples,
    train,
    weights,
)
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import UserError
from arignote.comm.serial import SerialCommunicator
from arignote.config.rule_spec import RuleSpec
from arignote.exchange.exchange import open_exchange
from arignote.exchange.vector_messages import random_partners
from arignote.recorder.phases import Recorder
from arignote.replica.array_replica import ArrayReplica
from arignote.rules.base import StepInput
from arignote.rules.diloco import cut_near_borders, due_fragment, nesterov_
from arignote.rules.periodic import SIGNAL_STEPS
from arignote.rules.slowmo import slow_step_

PAIR_MEAN = f"{Path(__file__).parents[2] / 'examples/pair_mean.py'}:PairMean"


class Reference:
    """A round of each rule: (weights of all workers, their shares) -> the new weights."""

    def __init__(self) -> None:
        self.old, self.momentum, self.rounds = FIRST.copy(), np.zeros(49), 0

    def local_sgd(self, x: Any, share: Any) -> Any:
        return [share @ x] * len(x)

    def slowmo(self, x: Any, share: Any) -> Any:
        self.momentum = 0.4 * self.momentum + (self.old - share @ x) / RATE
        self.old = self.old - 0.5 * RATE * self.momentum
        return [self.old] * len(x)

    def diloco(self, x: Any, share: Any) -> Any:
        delta = share @ (self.old - x)
        self.momentum = 0.8 * self.momentum + delta
        self.old = self.old - 0.6 * (delta + 0.8 * self.momentum)
        return [self.old] * len(x)

    def swap(self, x: Any, share: Any) -> Any:
        self.rounds += 1
        return x[random_partners(len(x), self.rounds - 1)]

    def pair_mean(self, x: Any, share: Any) -> Any:
        return (x + self.swap(x, share)) / 2


@pytest.mark.parametrize("workers", [1, 2, 3, 4])
@pytest.mark.parametrize(
    ("text", "round_of"),
    [
        ("local-sgd:period=4", Reference.local_sgd),
        ("slowmo:period=4,alpha=0.5,beta=0.4", Reference.slowmo),
        ("diloco:period=4,outer_learning_rate=0.6,outer_momentum=0.8", Reference.diloco),
        ("swap:period=4", Reference.swap),
        (f"{PAIR_MEAN}:period=4", Reference.pair_mean),
    ],
    ids=["local-sgd", "slowmo", "diloco", "swap", "pair-mean"],
)
def test_against_numpy(
    text: str, round_of: Callable[[Reference, Any, Any], Any], workers: int
) -> None:
    state, x, count = Reference(), np.array([FIRST] * workers), np.zeros(workers)
    # 18 steps: they end in the middle of a period, where workers differ.
    for step in range(18):
        x = x - RATE * np.array([gradient(x[i], i, step) for i in range(workers)])
        count += [samples(i, step) for i in range(workers)]
        if (step + 1) % 4 == 0:
            x, count = np.array(round_of(state, x, count / count.sum())), np.zeros(workers)
    for found, wanted in zip(weights(text, workers, 18), x, strict=True):
        np.testing.assert_allclose(found, wanted, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize(
    ("text", "other"),
    [
        ("slowmo:period=3,alpha=1,beta=0", "local-sgd:period=3"),
        ("post-local:period=3", "local-sgd:period=1"),
        ("local-sgd:period=1", "bsp:scheme=weights"),
        ("streaming-diloco:period=5,fragments=1,delay=0,own=0", "diloco:period=5"),
    ],
)
def test_special_cases_have_the_same_bits(text: str, other: str) -> None:
    assert same_bits(weights(text, 3, 17), weights(other, 3, 17))


@pytest.mark.parametrize(
    ("text", "exchange"),
    [
        ("local-sgd:period=4", "shm"),
        ("slowmo:period=4,beta=0.3", "shm"),
        ("diloco:period=4,outer_momentum=0.3", "asa:onebit"),
        ("streaming-diloco:period=6,fragments=3,delay=3,outer_momentum=0.3", "asa:int8"),
        ("swap:period=4", "asa:fp16"),
    ],
)
def test_resuming(text: str, exchange: str) -> None:
    how: Any = {"exchange": exchange, "dtype": torch.float32}
    assert same_bits(resumed(text, "aaa", "aaa", **how), weights(text, 3, 24, **how))
    for now in ("aa", "aaaa"):
        for x in resumed(text, "aaa", now, **how):
            assert float((x - 1).abs().mean()) < 0.5


@pytest.mark.slow
@pytest.mark.parametrize("exchange", ["asa:int8", "asa:topk,k=0.3", "asa:powersgd,rank=2"])
@pytest.mark.parametrize(
    "text", ["diloco:period=5", "streaming-diloco:period=6,fragments=2,delay=1,own=0"]
)
def test_lossy_codecs_end_near_the_optimum(text: str, exchange: str) -> None:
    found = weights(f"{text},outer_momentum=0.3", 3, 150, exchange=exchange, dtype=torch.float32)
    assert all(float((x - 1).abs().mean()) < 0.3 for x in found)
    assert same_bits(found, found[:1] * 3) == text.startswith("diloco")


def test_a_stop_request_arrives_in_the_middle_of_a_long_period() -> None:
    def work(comm: Any) -> list[int]:
        rule, replica = make("local-sgd:period=1000", comm)
        asked = comm.rank == 1
        stops = [
            step
            for step in range(1, 30)
            if rule.step(replica, StepInput(samples=1, stop=asked and step >= 3)).stop
        ]
        rule.finish(replica)
        return stops

    # Sent at step 8, read at step 16, and again 8 steps later.
    assert run_threads(thread_comms(3), work) == [[2 * SIGNAL_STEPS, 3 * SIGNAL_STEPS]] * 3


# slowmo and diloco by hand


def test_one_slow_step() -> None:
    mean, old, momentum = (torch.tensor([value]) for value in (2.0, 6.0, 3.0))
    slow_step_(mean, old, momentum, alpha=0.5, beta=0.25, rate=2.0)
    # u = 0.25 * 3 + (6 - 2) / 2 = 2.75;  x = 6 - 0.5 * 2 * 2.75 = 3.25
    assert (mean.item(), old.item(), momentum.item()) == (3.25, 3.25, 2.75)


def test_the_outer_step_is_torchs_nesterov_bit_for_bit() -> None:
    generator = torch.Generator().manual_seed(0)
    parameter = torch.nn.Parameter(torch.randn(9, generator=generator))
    old, velocity = parameter.detach().clone(), torch.zeros(9)
    optimizer = torch.optim.SGD([parameter], lr=0.7, momentum=0.9, nesterov=True)
    for _ in range(5):
        delta = torch.randn(9, generator=generator)
        parameter.grad = delta.clone()
        optimizer.step()
        nesterov_(old, velocity, delta, rate=0.7, momentum=0.9)
        assert torch.equal(old, parameter.detach())


def test_no_worker_reads_a_change_before_it_is_written() -> None:
    """1. worker 1 writes its change and sums all, 2. worker 0 only now writes its own."""

    def work(comm: Any) -> torch.Tensor:
        rule: Any
        rule, replica = make("diloco:period=2", comm)
        take = rule._take_change

        def slowly(*arguments: Any) -> None:
            time.sleep(0.05 * (1 - comm.rank))
            take(*arguments)

        rule._take_change = slowly
        train(rule, replica, range(4))
        return replica.parameters[0].clone()

    assert same_bits(run_threads(thread_comms(2), work), weights("diloco:period=2", 2, 4))


# post-local


def rounds(text: str, rates: Sequence[float], state: Any = None, workers: int = 1) -> list[int]:
    """The steps of one worker after which there was a round."""
    rule, replica = make(text, SerialCommunicator())
    if state is not None:
        rule.merge_state_dicts([state] * workers) if workers > 1 else rule.load_state_dict(state)
    found = []
    for rate in rates:
        before = rule.recorder.exchanges
        replica.optimizer.param_groups[0]["lr"] = rate
        rule.step(replica, StepInput(samples=1))
        found += [rule.steps] * (rule.recorder.exchanges - before)
    return found


def test_post_local_has_rounds_every_step_until_the_rate_has_dropped() -> None:
    text = "post-local:period=3"
    assert rounds(text, [0.1] * 4 + [0.05] * 8) == [1, 2, 3, 4, 6, 9, 12]
    # Neither a warmup nor a small drop counts, and a drop counts for good.
    assert rounds(text, [0.02, 0.06, 0.1, 0.06, 0.051]) == [1, 2, 3, 4, 5]
    assert rounds("post-local:period=4,drop=0.6", [0.1, 0.06, 0.1, 0.1, 0.1]) == [1, 4]


def test_post_local_remembers_the_rate_unless_the_number_of_workers_changes() -> None:
    rule, replica = make("post-local:period=4", SerialCommunicator())
    rule.step(replica, StepInput(samples=1))
    state = rule.state_dict()
    assert rounds("post-local:period=4", [0.05] * 4, state) == [4]
    assert rounds("post-local:period=4", [0.05] * 4, state, workers=2) == [2, 3, 4, 5]
    assert rounds("post-local:period=4", [0.1] * 4, {**state, "dropped": True}, workers=2) == [4]


def test_post_local_needs_a_learning_rate() -> None:
    comm = SerialCommunicator()
    exchange = open_exchange("shm", comm)
    replica = ArrayReplica(SimpleNamespace(params=[np.ones(2)]), allocate=exchange.route.allocate)
    spec = RuleSpec("post-local:period=7")
    with pytest.raises(
        UserError,
        match=r"does not expose its learning rate. Pass --rule local-sgd:period=7 instead",
    ):
        spec.type(spec.options, comm, exchange, Recorder()).is_due(replica)


# streaming-diloco


def test_every_fragment_is_due_once_a_period_and_no_two_together() -> None:
    due = [due_fragment(t, period=8, fragments=4) for t in range(1, 9)]
    assert due == [None, 3, None, 2, None, 1, None, 0]
    for period, fragments in [(7, 3), (5, 5), (50, 7), (3, 1)]:
        found = [due_fragment(t, period=period, fragments=fragments) for t in range(period)]
        assert sorted(f for f in found if f is not None) == list(range(fragments))
        times = [t for t, f in enumerate(found) if f is not None]
        gaps = np.diff([*times, times[0] + period])
        assert max(gaps) - min(gaps) <= 1


def test_fragments_end_at_borders_of_tensors_that_are_near() -> None:
    def ends(parts: int, *sizes: int) -> list[int]:
        return [cut.stop for cut in cut_near_borders([torch.Size([n]) for n in sizes], parts)]

    assert ends(2, 45, 55) == [45, 100]
    assert ends(2, 30, 70) == [50, 100]
    assert ends(4, 24, 27, 30, 19) == [24, 51, 81, 100]
    assert ends(3, 1) == [0, 0, 1]


def streaming(workers: int, steps: int, parts: list[slice], delay: int, own: float) -> Any:
    """The formulas of the docstring; period 5, eta 0.6, mu 0.8."""
    x, old, v = [FIRST.copy() for _ in range(workers)], FIRST.copy(), np.zeros(49)
    since = np.zeros((len(parts), workers))
    flights: list[tuple[int, slice, Any]] = []
    for step in range(1, steps + 1):
        for i in range(workers):
            x[i] = x[i] - RATE * gradient(x[i], i, step - 1)
            since[:, i] += samples(i, step - 1)
        for f, part in enumerate(parts):
            if (step + f * 5 // len(parts)) % 5 == 0:
                share = since[f] / since[f].sum()
                change = sum(s * (old[part] - xi[part]) for s, xi in zip(share, x, strict=True))
                flights.append((step + delay, part, change))
                since[f] = 0
        for due, part, change in flights:
            if due == step:
                v[part] = 0.8 * v[part] + change
                old[part] = old[part] - 0.6 * (change + 0.8 * v[part])
                for xi in x:
                    xi[part] = (1 - own) * old[part] + own * xi[part]
    return x


@pytest.mark.parametrize(("fragments", "delay", "own"), [(3, 2, 0.25), (5, 4, 0.5), (2, 0, 0.0)])
def test_streaming_against_numpy(fragments: int, delay: int, own: float) -> None:
    text = (
        f"streaming-diloco:period=5,fragments={fragments},delay={delay},own={own},"
        "outer_learning_rate=0.6,outer_momentum=0.8"
    )
    parts = cut_near_borders([torch.Size([7, 6]), torch.Size([7])], fragments)
    for x, y in zip(weights(text, 3, 33), streaming(3, 33, parts, delay, own), strict=True):
        np.testing.assert_allclose(x, y, rtol=1e-10, atol=1e-12)


def test_other_fragments_after_a_resume_take_up_what_was_in_flight() -> None:
    def work(comm: Any) -> list[int]:
        rule, replica = make("streaming-diloco:period=6,fragments=3,delay=3", comm)
        train(rule, replica, range(12))
        state = rule.state_dict()
        other, _ = make("streaming-diloco:period=6,fragments=2,delay=1", comm)
        other.load_state_dict(state)
        before = replica.parameters[0].clone()
        rule.finish(replica)
        assert torch.equal(before, replica.parameters[0])
        return [len(each["flights"]) for each in (state, other.state_dict(), rule.state_dict())]

    assert run_threads(thread_comms(2), work) == [[2, 0, 0]] * 2


def test_fewer_parameters_than_fragments_are_refused() -> None:
    with pytest.raises(UserError, match="Set fragments=49 or fewer"):
        make("streaming-diloco:period=60,fragments=50", SerialCommunicator())
