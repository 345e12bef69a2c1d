"""How trickle chooses the size of its messages and their delay."""

from __future__ import annotations

import itertools

import pytest

from arignote.rules.trickle.amount import (
    DENSE,
    LADDER,
    LONGEST_DELAY,
    Amount,
    GatherCost,
    Senders,
    choose,
    link_from,
    plan,
)
from arignote.rules.trickle.codec import SparseCodec

OPEN = Amount(0, 0)


def bytes_for(one_in):
    return SparseCodec(one_in, [80_000_000]).message_bytes


def test_each_rung_sends_less():
    sizes = [bytes_for(one_in) for one_in in LADDER]
    assert all(0.45 < less / more < 0.8 for more, less in itertools.pairwise(sizes))


@pytest.mark.parametrize("seconds", [0.05, 0.3, 2.0])
@pytest.mark.parametrize("latency", [0.0, 0.025, 0.1])
def test_the_link_is_busy_but_nobody_waits(seconds, latency):
    link = GatherCost(latency, 1.25e6)
    chosen = choose(link, seconds, bytes_for, OPEN)
    transfer = bytes_for(chosen.one_in) / link.bytes_per_second
    assert 0.3 * seconds < transfer < seconds
    assert chosen.delay - 2 < (latency + transfer) / seconds < chosen.delay


def test_the_ends():
    assert choose(GatherCost(0.0, 1e10), 1.0, bytes_for, OPEN) == (DENSE, 1)
    assert choose(GatherCost(0.0, 1.0), 1.0, bytes_for, OPEN).one_in == LADDER[-1]
    assert choose(GatherCost(0.5, 1e8), 0.001, bytes_for, OPEN).delay == LONGEST_DELAY


def test_an_option_fixes_its_part():
    link = GatherCost(0.5, 1.25e6)
    assert choose(link, 2.0, bytes_for, Amount(4000, 0)) == (4000, 1)
    assert choose(link, 1.0, bytes_for, Amount(0, 5)) == (90, 5)


def test_a_sparser_message_is_better_than_a_further_step_of_delay():
    # One in 21 would fill 79 % of the step, and arrive too late for the next one.
    assert choose(GatherCost(0.0, 5.1e6), 1.0, bytes_for, OPEN) == (42, 1)


def planned(weights, senders, mbit, seconds, latency=0.0, *, are_on_gpus=True):
    def size(one_in, is_sliced):
        return SparseCodec(one_in, [weights]).message_bytes * (2 / senders if is_sliced else 1)

    link = GatherCost(latency, mbit * 1e6 / 8 / (senders - 1))
    chosen, used = plan(link, seconds, size, OPEN, Senders(senders, are_on_gpus, "auto"))
    return *chosen, used.hops == 2


def test_many_senders_get_denser_messages_if_they_have_time_for_them():
    assert planned(10_000_000, 2, 1000, 0.5) == (15, 1, False)
    assert planned(10_000_000, 4, 1000, 0.5) == (7, 1, False)
    assert planned(10_000_000, 8, 1000, 0.5) == (3, 1, False)
    assert planned(10_000_000, 8, 1000, 0.5, are_on_gpus=False) == (7, 1, False)
    assert planned(82_000_000, 4, 1000, 0.5) == (10, 1, False)


def test_slices_are_chosen_only_if_they_are_worth_their_delay():
    assert planned(236_256, 4, 10, 0.017, latency=0.025) == (63, 3, False)
    assert planned(82_000_000, 8, 100, 0.5)[-1]


@pytest.mark.parametrize("overlap", [0.0, 0.9])
@pytest.mark.parametrize("burst", [0, 72e3])
@pytest.mark.parametrize("rate", [5e4, 2.15e5, 2e6])
def test_neither_a_burst_nor_overlapping_gathers_raise_the_measured_rate(rate, burst, overlap):
    def time_two(size):
        nonlocal burst
        first, both = (0.001 + max(count * size - burst, 0) / rate for count in (1, 2))
        burst = max(burst - 2 * size, 0)
        return first + overlap * (both - first), both

    assert link_from(time_two, 130_000).bytes_per_second == pytest.approx(rate, rel=0.1)


@pytest.mark.parametrize("seconds", [5, 240])
@pytest.mark.parametrize("rate", [2.15e5, 2e6, 1.25e8])
def test_an_outage_in_any_gather_does_not_lower_the_measured_link(rate, seconds):
    def measured(hit):
        calls = itertools.count()

        def time_two(size):
            away = seconds * (next(calls) == hit)
            return 0.001 + size / rate + away, 0.001 + 2 * size / rate + away

        return link_from(time_two, 8_000_000), next(calls)

    calm, gathers = measured(None)
    for hit in range(gathers):
        assert measured(hit)[0] == pytest.approx(calm, rel=0.1), hit
