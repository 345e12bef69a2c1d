"""When auto finds that trickle pays, on a clock of the test's own, and what it shows after that."""

import sys
from itertools import count, cycle
from math import inf
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from arignote.base import failure
from arignote.base.log import logger, session_logger
from arignote.comm import link_rate
from arignote.comm.serial import SerialCommunicator
from arignote.drop_in.auto import trial
from arignote.drop_in.qsgd import timer as timers
from arignote.drop_in.qsgd.choice import FIRST_LOOK, TRIAL_PASSES, BitWidthTuner
from arignote.drop_in.qsgd.step import MeasuredLink, Timing
from arignote.recorder.phases import HostClock
from arignote.rules.trickle import amount
from arignote.rules.trickle import choice as trickle_choice


def trickle_pays(timing, hosts, update_seconds=None, link=None):
    choice = BitWidthTuner(measure=link and (lambda: link))
    choice.observe(timing)
    return choice.trickle_pays(hosts, update_seconds)


@pytest.fixture
def timing_of(monkeypatch):
    """Return a function that times passes, each given as (computing, coding, link) in seconds."""
    now = [0.0]
    monkeypatch.setattr(timers, "HostClock", lambda: HostClock(lambda: now[0]))

    class SlowCode:
        row_bytes, dtype = 1, torch.uint8

        def encode(self, seconds, rows, seed, out=None):
            now[0] += seconds

    def timing_of(*passes):
        timer = timers.Timer(lambda _: None, torch.device("cpu"))
        for computing, coding, link in passes:
            now[0] += computing
            with timer.waiting():
                timer.timed(SlowCode()).encode(coding, 1, 0)
                now[0] += link
            timer.end_pass()
        return timer.agree()

    return timing_of


@pytest.mark.parametrize(("calm", "timing"), [(3, None), (4, Timing(1.0, 2.0, passes=4))])
def test_passes_in_which_files_fill_the_link_are_left_out(timing_of, monkeypatch, calm, timing):
    answers = iter([True] * 11 + [False] * calm)  # The first is for the timer's creation.
    monkeypatch.setattr(timers.FileTraffic, "has_disturbed", lambda _: next(answers))
    assert timing_of(*[(1, 0, 9)] * 10, *[(1, 0, 1)] * calm) == timing


@pytest.mark.parametrize(
    ("hosts", "link", "pays"),
    [
        (2, 0.04, False),
        (2, 0.06, True),
        (4, 0.07, False),
        (4, 0.09, True),
        (8, 0.12, False),
        (8, 0.15, True),
    ],
)
def test_more_hosts_need_a_longer_wait(hosts, link, pays):
    assert trickle_pays(Timing(link, 1 + link), hosts) is pays


@pytest.mark.parametrize(
    ("mbit", "round_trip", "message_bytes", "step", "pays"),
    [
        pytest.param(1000, 0.0005, 20, 0.002, False, id="five weights"),
        pytest.param(1000, 0.002, 1e5, 0.1, False, id="busy cores"),
        pytest.param(10, 0.0005, 1e5, 0.1, True, id="bytes"),
        pytest.param(1000, 0.03, 20, 0.1, True, id="latency"),
        pytest.param(1000, 0.005, 20, 4, False, id="too little latency"),
    ],
)
def test_only_a_wait_that_the_link_explains_counts(mbit, round_trip, message_bytes, step, pays):
    link = MeasuredLink(mbit / 8e-6, round_trip)
    assert trickle_pays(Timing(step / 2, step, sent_bytes=message_bytes), 2, link=link) is pays


def test_coding_on_a_cpu_is_no_wait_for_the_link(timing_of):
    assert trickle_pays(timing_of(*[(1, 2, 0.005)] * 5), 2) is False
    assert trickle_pays(timing_of(*[(1, 0.1, 2)] * 5), 2) is True


def test_slow_first_steps_and_an_evaluation_do_not_hide_the_wait(timing_of):
    usual = 1, 0, 0.25
    timing = timing_of((90, 9, 0.25), (30, 0, 0.25), usual, (50, 0, 0.25), usual)
    assert timing[:2] == (0.25, 1.25) and trickle_pays(timing, 2)


def test_a_connection_that_starts_slowly_is_no_slow_link(timing_of):
    first = [(1, 0, 9), (1, 0, 5), (1, 0, 0.01)]
    assert trickle_pays(timing_of(*first), 2) is False
    assert trickle_pays(timing_of(*first, *first[-1:] * 2), 2) is False


@pytest.mark.parametrize("passes", [FIRST_LOOK, TRIAL_PASSES])
def test_an_outage_in_any_pass_causes_no_hand_over(timing_of, passes):
    for hit in range(passes + 1):
        timing = timing_of(*[(1, 0, 240 if one == hit else 0.01) for one in range(passes + 1)])
        assert not trickle_pays(timing, 2)


def test_an_outage_in_any_message_does_not_lower_the_measured_rate(monkeypatch):
    monkeypatch.setattr(link_rate, "_ping", lambda _: (0.001, 0.0))

    def rate_with(hit):
        calls = count()
        monkeypatch.setattr(
            link_rate, "_pass_on", lambda _, size: size / 1.25e8 + 240 * (next(calls) == hit)
        )
        return link_rate.measure_at_best(None)[0]

    assert [rate_with(hit) for hit in range(8)] == pytest.approx([1.25e8] * 8)


@pytest.mark.parametrize(("link", "pays"), [(0.0, False), (0.25, False), (0.4, True), (13, True)])
def test_only_a_far_longer_wait_decides_at_the_first_look(link, pays):
    assert trickle_pays(Timing(link, 1 + link, passes=FIRST_LOOK), 2) is pays


@pytest.mark.parametrize(
    ("update", "coding", "pays"),
    [(0.0, 0.0, True), (0.35, 0.0, True), (0.45, 0.0, False), (0.45, 0.2, True), (inf, 0.0, False)],
)
def test_the_update_pass_counts_against_the_wait_and_the_coding(update, coding, pays):
    assert trickle_pays(Timing(0.5 + coding, 1.5 + coding, coding), 2, update) is pays


@pytest.mark.parametrize(("lead", "link"), [(0.0, 0.1), (0.2, 0.3), (9.0, 0.5)])
def test_workers_that_take_turns_at_waiting_do_not_hide_the_network(lead, link):
    timing = Timing(0.1, 1.1, sent_bytes=800, overlap=0.3, lead=lead).on(MeasuredLink(1000, 0))
    assert (timing.link, timing.step) == pytest.approx((link, 1 + link))


def test_messages_can_only_overlap_with_the_work_after_the_first_bucket(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(timers, "HostClock", lambda: HostClock(lambda: now[0]))
    timer = timers.Timer(lambda _: None, torch.device("cpu"))
    for _ in range(3):
        for computing, coding, link in (7, 0.25, 0), (1, 0.25, 2):
            now[0] += computing
            with timer.waiting():
                with timer.coding():
                    now[0] += coding
                now[0] += link
        timer.end_pass(3500)
    timing = timer.agree().on(MeasuredLink(1000, 0))
    assert (timing.link, timing.overlap, timing.transfer) == (2, 1.5, 3.5)


@pytest.mark.parametrize(("rate", "round_trip"), [(1.25e8, 0.001), (2e6, 0.05)])
def test_busy_cores_hardly_change_the_measured_link(monkeypatch, rate, round_trip):
    delays, interval = cycle([0.5, 0.0, 0.04, 0.04, 0.04, 0.0]), sys.getswitchinterval()
    monkeypatch.setattr(link_rate, "_pass_on", lambda _, size: size / rate + next(delays))
    monkeypatch.setattr(
        link_rate, "time", SimpleNamespace(perf_counter=lambda: 0.0, sleep=lambda _: None)
    )

    def gather(own, _):
        """The other worker's clock is 7 s ahead, and its cores are idle."""
        if isinstance(own, float):
            return [own, 7 - round_trip / 2 - next(delays)]
        return [own, [*[[7 + round_trip / 2, 0]] * 2, 0]]

    found = link_rate.measure_at_best(SimpleNamespace(allgather_object=gather, size=2))
    assert rate / 2 < found[0] <= rate and found[1:] == pytest.approx((round_trip, 0.04))
    assert sys.getswitchinterval() == interval


def test_noise_hides_only_what_is_shorter():
    link = MeasuredLink(1e7, 0.02, noise_seconds=0.05)
    assert link.explains(33e3) == 0 and link.explains(1e6) >= 0.1


@pytest.mark.parametrize(
    ("one_in", "level", "is_shown"),
    [(15, "WARNING", False), (15, "INFO", True), (amount.SPARSEST + 1, "WARNING", True)],
)
def test_after_a_hand_over_the_amount_is_a_detail_unless_it_is_too_little(
    one_in, level, is_shown, monkeypatch, caplog
):
    link = amount.GatherCost(0.0, 1e6)
    monkeypatch.setattr(amount, "measure", lambda *_: link)
    monkeypatch.setattr(amount, "plan", lambda *_: (amount.Amount(one_in, 1), link))
    transport = Mock(device=torch.device("cpu"), senders=2, shared_link=None)
    transport.file_traffic.has_disturbed.return_value = False
    choice = trickle_choice.AmountTuner(amount.Amount(0, 0), "off", transport, lambda *_: 1000)
    choice.note_trial_step(0.1)
    choice.choose(SerialCommunicator())
    line = choice.announcement["message"]
    assert ("so little" in line) == (one_in > amount.SPARSEST)

    monkeypatch.setattr(failure, "advice", "the advice")
    monkeypatch.setattr(logger, "filters", [trial._after_hand_over])
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    monkeypatch.setattr(logger, "propagate", False)
    with caplog.at_level(level, logger.name):
        session_logger.warning(line)
        session_logger.warning("another warning · trickle:")
    assert caplog.messages == [line] * is_shown + ["another warning · trickle. The advice."]
