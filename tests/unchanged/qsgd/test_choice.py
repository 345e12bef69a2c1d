"""The bits follow the wait, on simulated links."""

from itertools import groupby

import pytest

from arignote.unchanged.qsgd.choice import Choice, Timing


def bits_of_passes(choice, passes, steps_on_link, fixed_cost=0.0):
    """A step computes for 1 s, of which 0.6 hide all buckets but the last twelfth."""
    found = []
    while len(found) < passes:
        transfer = steps_on_link * choice.bits / 32
        wait = fixed_cost + max(transfer / 12, transfer - 0.6)
        found += [choice.bits] * choice.passes
        choice.observe(Timing(wait, 1 + wait))
    return found


@pytest.mark.parametrize(
    ("steps_on_link", "bits"), [(0.01, 32), (0.1, 32), (0.7, 8), (4, 4), (99, 4)]
)
def test_it_settles_on_the_most_bits_that_hardly_wait_and_rarely_leaves_them(steps_on_link, bits):
    found = bits_of_passes(Choice(), 2000, steps_on_link)
    assert set(found[12:500]) == {bits} and found.count(bits) > 0.98 * len(found)
    assert len(list(groupby(found))) <= 16


def test_a_slow_link_never_carries_more_than_four_bits():
    assert set(bits_of_passes(Choice(), 2000, 30)) == {4}


def test_a_wait_that_fewer_bits_do_not_shorten_is_no_reason_for_them():
    assert bits_of_passes(Choice(), 100, 0.01, fixed_cost=0.3)[-1] == 32


def test_coding_that_takes_longer_than_the_step_is_given_up():
    choice = Choice()
    for _ in range(3):
        choice.observe(Timing(0.3, 0.4) if choice.bits < 32 else Timing(0.01, 0.11))
    assert choice.bits == 32 and choice.settled


def test_a_little_noise_at_8_bits_does_not_end_the_survey():
    choice = Choice()
    for wait in (0.06, 0.08, 0.02):
        choice.observe(Timing(wait, 1))
    assert choice.bits == 32 and choice.settled


def test_it_follows_a_link_that_changes():
    choice = Choice()
    assert bits_of_passes(choice, 100, 0.1)[-1] == 32
    assert set(bits_of_passes(choice, 100, 20)[32:]) == {4}
    assert bits_of_passes(choice, 600, 0.1)[-1] == 32


def test_fixed_bits_are_timed_only_once():
    choice = Choice(8)
    choice.observe(Timing(9, 10))
    assert (choice.bits, choice.settled.share, choice.passes) == (8, 0.9, float("inf"))
