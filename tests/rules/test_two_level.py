"""Two levels against a NumPy reference, and against the rules that they consist of."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from rule_setup import FIRST, RATE, gradient, make, resumed, same_bits, samples, train, weights
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import NotANumberError, UserError
from arignote.rules.base import StepInput

HOSTS = "aabbb"
OUTER = "diloco:period=6,outer_learning_rate=0.6,outer_momentum=0.8"


def reference(hosts: str, steps: int, inner: int | None) -> Any:
    """bsp (inner = None) or local-sgd within hosts, diloco of period 6 (eta 0.6, mu 0.8) across."""
    workers = range(len(hosts))
    x, old, v = [FIRST.copy() for _ in workers], FIRST.copy(), np.zeros(49)
    within, across = np.zeros(len(hosts)), np.zeros(len(hosts))
    for step in range(steps):
        count = np.array([samples(i, step) for i in workers])
        within, across = within + count, across + count
        g = [gradient(x[i], i, step) for i in workers]
        mates = [[j for j in workers if hosts[j] == hosts[i]] for i in workers]
        if inner is None:
            g = [sum(count[j] * g[j] for j in s) / sum(count[j] for j in s) for s in mates]
        x = [xi - RATE * gi for xi, gi in zip(x, g, strict=True)]
        if inner and (step + 1) % inner == 0:
            x = [sum(within[j] * x[j] for j in s) / sum(within[j] for j in s) for s in mates]
            within = np.zeros(len(hosts))
        if (step + 1) % 6 == 0:
            delta = sum(n * (old - xi) for n, xi in zip(across, x, strict=True)) / sum(across)
            v = 0.8 * v + delta
            old = old - 0.6 * (delta + 0.8 * v)
            x, across = [old.copy() for _ in workers], np.zeros(len(hosts))
    return x


@pytest.mark.parametrize(
    ("inner", "period", "hosts", "exchange"),
    [
        ("bsp", None, HOSTS, "auto"),
        ("bsp", None, "abab", "asa:fp32"),
        ("bsp:overlap=on", None, HOSTS, "hier:fp32"),
        ("local-sgd:period=4", 4, HOSTS, "auto"),
        ("local-sgd:period=4", 4, "aaa", "auto"),
    ],
)
def test_against_numpy(inner: str, period: int | None, hosts: str, exchange: str) -> None:
    found = weights(f"{inner}/{OUTER}", hosts, 20, exchange=exchange)
    for x, wanted in zip(found, reference(hosts, 20, period), strict=True):
        np.testing.assert_allclose(x, wanted, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("outer", ["local-sgd", "post-local", "slowmo", "streaming-diloco"])
def test_with_one_worker_per_host_it_is_the_outer_rule_bit_for_bit(outer: str) -> None:
    outer += ":period=5"
    found, wanted = (weights(r, "abc", 18, exchange="asa") for r in (f"bsp/{outer}", outer))
    assert same_bits(found, wanted)


def test_lossy_codecs_are_used_across_hosts_only() -> None:
    text = "bsp/diloco:period=4,outer_momentum=0.2"
    found = weights(text, HOSTS, 100, exchange="hier:int8", dtype=torch.float32)
    assert same_bits(found, found[:1] * 5)
    assert float((found[0] - 1).abs().mean()) < 0.3


@pytest.mark.parametrize(
    "text",
    ["local-sgd:period=4/slowmo:period=6", "bsp:scheme=weights/streaming-diloco:period=6,delay=3"],
)
def test_resuming(text: str) -> None:
    how = {"exchange": "auto"}
    assert same_bits(resumed(text, HOSTS, HOSTS, **how), weights(text, HOSTS, 24, **how))
    for x in resumed(text, HOSTS, "abb", **how):
        assert float((x - 1).abs().mean()) < 0.5


def test_the_consensus_and_stop_requests_reach_all_hosts() -> None:
    def work(comm: Any) -> tuple[float, list[int]]:
        rule, replica = make("bsp/diloco:period=6", comm, "auto")
        replica.parameters[0].fill_(float(comm.rank))
        with rule.consensus(replica):
            mean = float(replica.parameters[0][0])
        asked = comm.rank == 1
        return mean, [
            step
            for step in range(1, 13)
            if rule.step(replica, StepInput(samples=1, stop=asked and step >= 3)).stop
        ]

    assert run_threads(thread_comms(5, hosts=HOSTS), work) == [(2.0, [6, 12])] * 5


def test_a_loss_that_is_not_a_number_stops_its_host_at_once_and_changes_nothing() -> None:
    def work(comm: Any) -> tuple[bool, str]:
        rule, replica = make("bsp/diloco:period=60", comm, "auto")
        train(rule, replica, range(2))
        before = replica.parameters[0].clone()
        try:
            rule.step(replica, StepInput(samples=1, loss=float("nan") if comm.rank == 3 else 0.5))
        except NotANumberError as error:
            return torch.equal(before, replica.parameters[0]), str(error)
        return False, "went on"

    found = run_threads(thread_comms(5, hosts=HOSTS), work)
    assert found[:2] == [(False, "went on")] * 2
    assert all(
        unchanged and "NaN or infinite at step 3," in message for unchanged, message in found[2:]
    )


def test_a_host_that_ends_its_loop_early_is_reported() -> None:
    def work(comm: Any) -> str:
        rule, replica = make("bsp/diloco:period=6", comm, "auto")
        with pytest.raises(UserError) as caught:
            train(rule, replica, range(12 if comm.rank < 2 else 20))
            rule.finish(replica)
        return str(caught.value)

    for message in run_threads(thread_comms(5, hosts=HOSTS), work):
        assert message.startswith(
            "2 of 5 workers left the training loop while the others are still at step"
        )
