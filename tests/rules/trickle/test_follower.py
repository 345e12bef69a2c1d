"""How trickle's amount follows a simulated link, whose time is only calculated."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from functools import cache, partial

import pytest

from arignote.rules.trickle.amount import LADDER, Amount, GatherCost, choose
from arignote.rules.trickle.codec import SparseCodec
from arignote.rules.trickle.follower import Baseline, Follower, Timing, reconsider

OPEN = Amount(0, 0)
LATENCY = 0.025


@cache
def bytes_for(one_in, weights=80_000_000):
    return SparseCodec(one_in, [weights]).message_bytes


@dataclass(frozen=True)
class World:
    rate: float = 1.25e6
    work: float = 1.0
    burst: float = 0.0
    """The bytes that pass at once if the link has had time to rest."""
    is_blocked: bool = False
    """Whether a collective of the script waits behind the message in each step."""
    noise: float = 0.0
    weights: int = 80_000_000

    @property
    def bytes_for(self):
        return partial(bytes_for, weights=self.weights)

    def timing(self, amount, generator):
        size = self.bytes_for(amount.one_in)
        transfer = size / self.rate
        if transfer < self.work:
            transfer = max(size - self.burst, 0) / self.rate
        transfer = transfer * generator.lognormvariate(0, self.noise) + 0.005
        step = self.work * generator.lognormvariate(0, self.noise)
        return Timing(step + transfer * self.is_blocked, transfer)

    def best(self, fixed=OPEN):
        return choose(GatherCost(LATENCY, self.rate), self.work, self.bytes_for, fixed)


def changes_in(*phases, fixed=OPEN):
    """Return the step and the new amount of each change, for pairs of a world and its steps."""
    first = phases[0][0]
    follower = Follower(
        first.best(fixed),
        fixed,
        first.bytes_for,
        GatherCost(LATENCY, first.rate),
        Baseline(first.work),
    )
    generator = random.Random(0)
    changes = []
    timings = []
    for step, world in enumerate(world for world, steps in phases for _ in range(steps)):
        timings.append(world.timing(follower.amount, generator))
        # A transfer is seen after the delay, and its report needs as long again.
        if len(timings) > 2 * follower.amount.delay and follower.observe(timings.pop(0)):
            changes.append((step, follower.amount))
            timings.clear()
    return changes


def rungs_between(one, other):
    return abs(LADDER.index(one.one_in) - LADDER.index(other.one_in))


@pytest.mark.parametrize("is_blocked", [False, True])
@pytest.mark.parametrize("noise", [0.0, 0.1])
@pytest.mark.parametrize("factor", [0.1, 0.4, 2.5, 10])
@pytest.mark.parametrize("name", ["rate", "work"])
def test_a_change_is_followed_within_30_steps(name, factor, noise, is_blocked):
    before = World(noise=noise, is_blocked=is_blocked)
    after = replace(before, **{name: factor * getattr(before, name)})
    changes = changes_in((before, 50), (after, 200))
    assert 1 <= len(changes) <= 2
    assert 50 < changes[0][0] < 80
    # A blocked script shows its work only as a difference.
    assert rungs_between(changes[-1][1], after.best()) <= 1 + is_blocked


@pytest.mark.parametrize("odd_steps", [1, 8])
@pytest.mark.parametrize("odd", [World(work=300), World(work=0.01), World(rate=1e4)])
def test_a_few_odd_steps_change_nothing(odd, odd_steps):
    """They stand for validation, saving, and a large collective of the script."""
    assert changes_in(*[(World(), 20), (odd, odd_steps)] * 5) == []


@pytest.mark.parametrize("slow_steps", [0, 15, 40])
@pytest.mark.parametrize("step", [3, 11, 30])
def test_after_an_outage_the_old_amount_returns_within_60_steps(step, slow_steps):
    """An outage holds up all messages in flight, and TCP may then take a while to speed up."""
    world = World()
    away, recovering = World(rate=1e4), World(rate=world.rate / 10)
    changes = changes_in((world, step), (away, 4), (recovering, slow_steps), (world, 400))
    assert bool(changes) == bool(slow_steps)
    for changed_at, amount in changes[-1:]:
        assert changed_at < step + slow_steps + 60 and rungs_between(amount, world.best()) <= 1


@pytest.mark.parametrize("is_blocked", [False, True])
@pytest.mark.parametrize("rate", [1.0e6, 1.1e6, 1.2e6, 1.3e6, 1.4e6])
def test_noise_does_not_flap_between_neighbors(rate, is_blocked):
    assert len(changes_in((World(rate, noise=0.15, is_blocked=is_blocked), 1000))) <= 1


def test_a_message_that_only_fits_into_a_burst_is_tried_ever_more_rarely():
    world = World(burst=1e7)
    changes = changes_in((world, 2000))
    assert [amount.one_in for _, amount in changes[1::2]] == [world.best().one_in] * 3
    tries = changes[::2]
    assert len(tries) == 3
    assert all(rungs_between(amount, world.best()) <= 2 for _, amount in tries)


def test_a_failed_try_is_not_repeated_and_does_not_hide_a_faster_link():
    world = World(burst=5e5)
    changes = changes_in((world, 1000), (replace(world, rate=1e7), 30))
    assert sum(step < 1000 for step, _ in changes) == 2
    assert changes[-1][1].one_in < changes[0][1].one_in


SHAPED = World(rate=2.15e5, work=0.25, burst=72e3, weights=1_800_000)
"""A whole message passes in the burst, and so seems to show a link that is 30 times as fast."""


@pytest.mark.parametrize("noise", [0.0, 0.1])
def test_a_burst_shortens_the_delay_but_is_not_taken_for_a_faster_link(noise):
    world = replace(SHAPED, noise=noise)
    assert world.best() == Amount(63, 2)
    assert changes_in((world, 1000)) == [(15, Amount(63, 1))]


def test_within_a_burst_the_amount_follows_the_steps_without_overloading_the_link():
    changes = changes_in((SHAPED, 100), (replace(SHAPED, work=0.4), 100), (SHAPED, 100))
    assert [amount for _, amount in changes] == [Amount(63, 1), Amount(31, 1), Amount(63, 1)]


def test_a_faster_link_that_a_burst_hides_is_found_by_a_rare_guess():
    amounts = [amount for _, amount in changes_in((SHAPED, 2500))]
    assert amounts == [Amount(63, 1), *[Amount(31, 1), Amount(63, 1)] * 2]
    changes = changes_in((SHAPED, 100), (replace(SHAPED, rate=1e7), 1000))
    assert changes[-1][1] == Amount(15, 1)


def test_a_link_that_recovers_just_after_a_change_is_followed():
    changes = changes_in((World(), 30), (World(rate=1.25e5), 14), (World(), 36))
    assert len(changes) == 3
    assert rungs_between(changes[-1][1], World().best()) <= 1


@pytest.mark.parametrize("steps_halfway", [0, 10, 13, 16, 19, 30])
def test_a_link_that_recovers_in_two_stages_is_followed_to_the_end(steps_halfway):
    """The messages are so small that a burst would explain any rate."""
    fast = World(rate=2.5e6, work=0.15, weights=4_000_000)
    slow, halfway = replace(fast, rate=1.25e5), replace(fast, rate=2.5e5)
    changes = changes_in((fast, 30), (slow, 30), (halfway, steps_halfway), (fast, 100))
    last = changes[-1][1]
    assert reconsider(last, GatherCost(LATENCY, fast.rate), fast.work, fast.bytes_for, OPEN) == last


@pytest.mark.parametrize("fixed", [Amount(100, 0), Amount(0, 3)])
def test_a_fixed_option_never_changes(fixed):
    changes = changes_in((World(), 30), (World(rate=1e8), 30), (World(rate=1e5), 30), fixed=fixed)
    assert len(changes) == 2
    for _, amount in changes:
        assert amount.one_in == fixed.one_in or amount.delay == fixed.delay


def test_a_careful_try_is_never_more_harmful_than_the_amount_before():
    follower = Follower(Amount(63, 1), OPEN, bytes_for, GatherCost(0.0, 1e6), Baseline(1.0))
    assert follower._carefully(Amount(15, 2)) == Amount(31, 1)
