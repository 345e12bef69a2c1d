"""Predicted steps against closed forms, and against simulations where those are approximations."""

from __future__ import annotations

import heapq
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.registry import RULES
from arignote.config.rule_spec import RuleSpec
from arignote.exchange.routes import asa
from arignote.exchange.servers import remote as remote_server
from arignote.rules.trickle.codec import SparseCodec
from arignote.rules.trickle.messages import HEADER_BYTES
from arignote.tools.bench.costs import variation
from arignote.tools.predict import formulas
from arignote.tools.predict.formulas import (
    Cluster,
    CodecCosts,
    Costs,
    Gradient,
    Step,
    SwitchPort,
    predict,
)

# A step computes for a second, and the vector takes four seconds on the link.
COSTS = Costs(10**9, 1.0, {"fp32": CodecCosts(0.0, 4e9), "int8": CodecCosts(0.25, 1e9)})
LINK, FREE = SwitchPort(1e9, 0.0), SwitchPort(1e30, 0.0)


def step(
    rule: str, workers: int, exchange: str = "auto", costs: Costs = COSTS, **cluster: Any
) -> Step:
    where = Cluster(workers, **{"link": LINK, **cluster})
    return predict(costs, where, RuleSpec(rule), ExchangeSpec(exchange))


def about(value: float) -> Any:
    return pytest.approx(value, rel=0.01)


@pytest.mark.parametrize("workers", [1, 2, 3, 64])
def test_an_average_takes_as_long_as_its_bytes(workers: int) -> None:
    wire = 2 * (workers - 1) / workers * 4
    assert step("bsp:overlap=off", workers).seconds == about(1 + wire)
    assert step("local-sgd:period=8", workers).seconds == about(1 + wire / 8)
    assert step("bsp:delay=1", workers).seconds == about(max(1, wire))


def test_buckets_hide_behind_backward_but_the_codec_does_not() -> None:
    costs = replace(COSTS, buckets=[(0.4, 0.9), (1.0, 0.1)])
    assert step("bsp", 2, costs=costs).seconds == about(0.4 + 4)
    assert step("bsp", 2, costs=costs, link=SwitchPort(1e10, 0)).seconds == about(1 + 0.04)
    assert step("bsp:overlap=off", 2, "asa:int8", costs, link=FREE).seconds == about(1.25)
    assert step("bsp", 2, "asa:int8", costs, link=FREE).seconds > 1.25
    assert step("bsp", 2, "asa:int8", link=FREE).seconds == about(1.25)


def test_a_dense_layer_with_few_rows_travels_as_factors() -> None:
    def seconds(rows: int, rule: str = "bsp", exchange: str = "auto") -> float:
        gradients = [Gradient(1.0, (1000, 1000), "dense", rows)]
        costs = Costs(10**6, 1.0, {"fp32": CodecCosts(0.0, 4e6)}, gradients=gradients)
        return step(rule, 4, exchange, costs, link=SwitchPort(1e6, 0.0)).comm

    assert seconds(16) == about(3 * 16 * 2000 * 4 / 1e6)
    whole = about(2 * 3 / 4 * 4)
    assert seconds(999) == whole
    assert seconds(16, "bsp:factors=off") == whole
    assert seconds(16, exchange="asa") == whole


def test_sparseloco_sends_little_and_seldom() -> None:
    assert step("sparseloco:period=30,k=64", 3).comm == about(2 * 2 * 72 / 4096 / 30)


def test_trickle_hides_transfer_and_latency_unless_its_options_forbid_it() -> None:
    slow = SwitchPort(2e7, 0.3)
    assert step("trickle", 2, link=slow) == Step(1.0, about(1e-4), 0.0)
    wire = 1.0625e9 / 10 / 2e7
    assert step("trickle:one_in=10", 2, link=slow).seconds == about(wire)
    assert step("trickle:one_in=10", 3, link=slow).seconds == about(2 * wire)
    assert step("trickle:one_in=10,delay=1", 2, link=slow).seconds == about(wire + 0.3)
    costs = replace(COSTS, copy_seconds=0.1)
    assert step("trickle:one_in=1000", 2, costs=costs).seconds == about(1.3)


def test_the_workers_of_a_host_share_its_link_or_its_message() -> None:
    link, one = SwitchPort(2e7, 0.0), 1.0625e9 / 10 / 2e7
    assert step("trickle:one_in=10", 8, per_host=4, link=link).seconds == about(16 * one)
    assert step("bsp/trickle:one_in=10", 8, per_host=4, link=link).seconds == about(one)
    assert step("trickle:one_in=10", 4, per_host=4, link=link).seconds == about(1)
    assert step("bsp/trickle", 8, per_host=4, link=link).limit == ""
    assert step("trickle:slices=off", 8, per_host=4, link=link).limit == "sends only one in 1,524"
    assert step("trickle", 8, per_host=4, link=link).limit == "sends only one in 381"
    assert step("trickle:one_in=10,slices=on", 8, link=link).seconds == about(2 * 7 / 8 * one)


def test_with_hier_a_host_sends_as_much_as_one_worker() -> None:
    assert step("bsp", 8, per_host=4).comm == about(step("bsp", 2).comm)
    assert step("bsp", 8, "asa", per_host=4).comm == about(4 * step("bsp", 2).comm)
    assert step("bsp", 4, per_host=4).comm == 0


@pytest.mark.parametrize(
    ("workers", "period", "correlation"), [(2, 1, 0), (16, 4, 0), (16, 8, 0.5), (1024, 4, 0.2)]
)
def test_waiting_matches_a_simulated_day(workers: int, period: int, correlation: float) -> None:
    random, clock, steps = np.random.default_rng(0), 0.0, 0
    while clock < 86400:
        paces = random.normal(1, 0.1 * correlation**0.5, workers)
        noise = random.normal(0, 0.1 * (1 - correlation) ** 0.5, (period, workers))
        clock, steps = clock + (paces + noise).sum(axis=0).max(), steps + period
    costs = replace(COSTS, spread=0.1, correlation=correlation)
    found = step(f"local-sgd:period={period}", workers, costs=costs)
    assert found.sync == pytest.approx(clock / steps - 1, rel=0.07)


def test_a_worker_that_stays_slow_is_told_apart_from_noise() -> None:
    noise = np.random.default_rng(0).normal(1, 0.1, (2, 10_000))
    assert variation(noise) == pytest.approx({"spread": 0.1, "correlation": 0}, abs=0.02)
    assert variation(np.array([[1.0] * 5, [2.0] * 5]))["correlation"] == about(1)


def test_a_straggler_slows_only_synchronous_rules_to_its_pace() -> None:
    assert step("bsp", 4, link=FREE, straggler=3).seconds == about(3)
    assert step("gosgd", 4, link=FREE, straggler=3).seconds == about(4 / (3 + 1 / 3))


@pytest.mark.parametrize("workers", [2, 8, 1024])
def test_a_server_is_a_queue_simulated_for_a_day(workers: int) -> None:
    asks, free_at, rounds = [20.0] * workers, 0.0, 0
    while free_at < 86400:
        free_at = max(free_at, asks[0]) + 4
        heapq.heapreplace(asks, free_at + 20)
        rounds += 1
    found = step("easgd:period=20", workers, servers=1)
    assert found.seconds == about(86400 / (rounds * 20 / workers))
    assert bool(found.limit) == (workers > 6)


def test_gossip_skips_messages_instead_of_waiting() -> None:
    found = step("gosgd:p=1", 2)
    assert (found.seconds, found.limit) == (about(1), "skips 75% of its messages")


def test_the_request_for_the_next_batch_hides_behind_a_step() -> None:
    assert step("gosgd", 64, link=SwitchPort(1e30, 0.05)).seconds == about(1)
    assert step("gosgd", 2, link=SwitchPort(1e30, 2)).seconds == about(2 / (1 + 1 / 4))


@pytest.mark.parametrize("rule", [entry.name.replace("two-level", "bsp/diloco") for entry in RULES])
def test_every_rule_has_a_formula(rule: str) -> None:
    for workers, per_host in ((2, 1), (3, 2), (4, 4), (1024, 8)):
        slow, fast = (step(rule, workers, per_host=per_host, link=link) for link in (LINK, FREE))
        # With trickle, each worker has a message for each other one in every step.
        most = 0.11 if (rule, workers) == ("trickle", 1024) else 0.02
        assert slow.seconds >= fast.seconds == pytest.approx(1, rel=most)
        assert min(slow.calc, slow.comm, slow.sync) >= 0


def test_its_constants_are_those_of_the_exchange() -> None:
    assert formulas._CHUNKS_IN_FLIGHT == asa.AHEAD
    assert formulas._SERVER_CHUNK_ELEMENTS == remote_server.CHUNK_ELEMENTS
    for one_in in (7, 127, 128, 1023):
        sent = SparseCodec(one_in, [10**7], HEADER_BYTES).message_bytes
        assert formulas.trickle_bytes(10**7, one_in) == about(sent)
