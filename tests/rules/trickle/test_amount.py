"""How trickle chooses the size of its messages and their delay."""

from __future__ import annotations

import itertools

import pytest

from arignote.rules.trickle.amount import LADDER, LONGEST_DELAY, Amount, Link, choose
from arignote.rules.trickle.code import Code

OPEN = Amount(0, 0)


def bytes_for(one_in):
    return Code(one_in, [80_000_000]).message_bytes


def test_each_rung_sends_less():
    sizes = [bytes_for(one_in) for one_in in LADDER]
    assert all(0.45 < less / more < 0.8 for more, less in itertools.pairwise(sizes))


@pytest.mark.parametrize("seconds", [0.05, 0.3, 2.0])
@pytest.mark.parametrize("latency", [0.0, 0.025, 0.1])
def test_the_link_is_busy_but_nobody_waits(seconds, latency):
    link = Link(latency, 1.25e6)
    chosen = choose(link, seconds, bytes_for, OPEN)
    transfer = bytes_for(chosen.one_in) / link.bytes_per_second
    assert 0.35 * seconds < transfer < seconds
    assert chosen.delay - 2 < (latency + transfer) / seconds < chosen.delay


def test_the_ends():
    assert choose(Link(0.0, 1e10), 1.0, bytes_for, OPEN) == (LADDER[0], 1)
    assert choose(Link(0.0, 1.0), 1.0, bytes_for, OPEN).one_in == LADDER[-1]
    assert choose(Link(0.5, 1e8), 0.001, bytes_for, OPEN).delay == LONGEST_DELAY


def test_an_option_fixes_its_part():
    link = Link(0.5, 1.25e6)
    assert choose(link, 2.0, bytes_for, Amount(4000, 0)) == (4000, 1)
    assert choose(link, 1.0, bytes_for, Amount(0, 5)) == (90, 5)
