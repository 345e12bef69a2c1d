"""The bits follow the wait, on simulated links."""

import random
from itertools import groupby

import pytest

from arignote.base import wording
from arignote.drop_in.qsgd.choice import BitWidthTuner
from arignote.drop_in.qsgd.report import QsgdReporter
from arignote.drop_in.qsgd.step import MeasuredLink, Timing

GIGABIT = MeasuredLink(1.25e8, 0.0005)


def bits_of_passes(choice, passes, steps_on_link, fixed_cost=0.0):
    """A step computes for 1 s, of which 0.6 hide all buckets but the last twelfth."""
    found = []
    while len(found) < passes:
        transfer = steps_on_link * choice.bits / 32
        wait = fixed_cost + max(transfer / 12, transfer - 0.6)
        found += [choice.bits] * choice.passes
        choice.observe(Timing(wait, 1 + wait, sent_bytes=transfer * GIGABIT.bytes_per_second))
    return found


@pytest.mark.parametrize(
    ("steps_on_link", "bits"), [(0.01, 32), (0.1, 32), (0.7, 8), (4, 4), (99, 4)]
)
def test_it_settles_on_the_most_bits_that_hardly_wait_and_rarely_leaves_them(steps_on_link, bits):
    found = bits_of_passes(BitWidthTuner(measure=lambda: GIGABIT), 2000, steps_on_link)
    assert set(found[12:500]) == {bits} and found.count(bits) > 0.98 * len(found)
    assert len(list(groupby(found))) <= 16


def test_a_slow_link_never_carries_more_than_four_bits():
    assert set(bits_of_passes(BitWidthTuner(measure=lambda: GIGABIT), 2000, 30)) == {4}


def test_a_wait_that_fewer_bits_do_not_shorten_is_no_reason_for_them():
    assert (
        bits_of_passes(BitWidthTuner(measure=lambda: GIGABIT), 100, 0.01, fixed_cost=0.3)[-1] == 32
    )


def test_coding_that_takes_longer_than_the_step_is_given_up():
    choice = BitWidthTuner()
    for _ in range(3):
        choice.observe(Timing(0.3, 0.4) if choice.bits < 32 else Timing(0.01, 0.11))
    assert choice.bits == 32 and choice.settled


def test_a_little_noise_at_8_bits_does_not_end_the_survey():
    choice = BitWidthTuner()
    for wait in (0.06, 0.08, 0.02):
        choice.observe(Timing(wait, 1))
    assert choice.bits == 32 and choice.settled


def test_it_follows_a_link_that_changes():
    choice = BitWidthTuner()
    assert bits_of_passes(choice, 100, 0.1)[-1] == 32
    assert set(bits_of_passes(choice, 100, 20)[32:]) == {4}
    assert bits_of_passes(choice, 600, 0.1)[-1] == 32


def test_fixed_bits_are_timed_only_once():
    choice = BitWidthTuner(8)
    choice.observe(Timing(9, 10))
    assert (choice.bits, choice.settled.wait, choice.passes) == (8, 9, float("inf"))


@pytest.mark.parametrize("longest", [0.03, 3])
def test_no_noise_rounds_what_the_link_carries_at_once(longest):
    chance = random.Random(0)
    for _ in range(200):
        choice, found = BitWidthTuner(measure=lambda: GIGABIT), []
        for _ in range(40):
            wait = longest * chance.random()
            choice.observe(Timing(wait, 0.05 + wait, sent_bytes=33e3 * choice.bits / 32))
            found.append(choice.bits)
        assert set(found[1:]) == {32}


def test_a_distant_host_is_no_reason_to_round_a_short_message():
    choice = BitWidthTuner(measure=lambda: GIGABIT._replace(round_trip_seconds=0.01))
    while choice.settled is None:
        wait = 0.06 + 0.001 * choice.bits
        choice.observe(Timing(wait, 0.01 + wait, sent_bytes=1e3 * choice.bits))
    assert choice.bits == 32


def test_a_longer_wait_has_the_link_measured_again_and_gets_a_line_if_it_rounds(capsys):
    links = [GIGABIT, MeasuredLink(1e5, 0.0005)]
    choice = BitWidthTuner(measure=iter(links).__next__)
    report = QsgdReporter("DDP(Net)", choice, 2, prints=True)
    for link, words in zip(links, ("uncompressed (32 kB", "to 4 bits (4 kB"), strict=True):
        for _ in range(50):
            wait = 1e3 * choice.bits / link.bytes_per_second
            choice.observe(Timing(wait, 0.05 + wait, sent_bytes=1e3 * choice.bits))
            report.end_pass()
        report.at_end()
        (line,) = capsys.readouterr().err.splitlines()
        assert words in line


def test_auto_says_its_choice_although_the_training_ends_within_the_survey(capsys):
    report = QsgdReporter("DDP(Net)", BitWidthTuner(), 2, prints=True)
    report.obstacle = "it must"
    report.end_pass()
    report.at_end()
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("arignote: training ended before auto finished tuning")
    assert line.endswith("auto cannot switch to trickle because it must.")


def test_a_long_model_name_is_never_truncated():
    model = f"FSDP({'XLMRobertaForSequenceClassification' * 5})"
    assert model in wording.auto_hands_over(model, "bsp/trickle", 256, 1)
    assert model in wording.ended_before_choice(model, "")
    for bits in (4, 32):
        line = wording.gradients_travel(model, bits, 3e10, None, is_fixed=False)
        assert model in line and line.endswith(f"[qsgd:bits={bits}]")


def test_the_model_is_only_named_if_there_are_several(capsys, monkeypatch):
    monkeypatch.setattr(QsgdReporter, "_models", 0)
    for name, is_named in ("DDP(Generator)", False), ("DDP(Critic)", True):
        QsgdReporter(name, BitWidthTuner(), 2, prints=True).at_end()
        assert (name in capsys.readouterr().err) == is_named
