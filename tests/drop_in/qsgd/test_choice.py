"""`qsgd` and `auto` choose the rule with the lowest cost, on a simulated clock and network."""

import random
from itertools import groupby
from statistics import mode
from unittest.mock import Mock

import pytest
import simulated_run
from simulated_run import STEPS, TRICKLE, Job

from arignote.base import wording
from arignote.drop_in import driver
from arignote.drop_in.auto import step_hooks, trial
from arignote.drop_in.qsgd.choice import BitWidthTuner
from arignote.drop_in.qsgd.report import QsgdReporter
from arignote.drop_in.qsgd.step import MeasuredLink, Timing
from arignote.drop_in.speedup import pauses

BANDWIDTHS = 1400, 280, 93, 28, 9.3, 2.8
GIGABIT = MeasuredLink(1.25e8, 0.0005)
GPU = {"is_gpu": True, "seconds": 0.04, "parameters": 1.83e6 / 5, "coding": 0.02, "update": 0.02}
"""This job has the same communication-to-computation ratios as the default job."""
UNSAFE = "the script is unusual"


@pytest.fixture
def start(monkeypatch):
    runs = []

    def start(*arguments, **options):
        runs.append(simulated_run.Run(monkeypatch, *arguments, **options))
        return runs[-1]

    yield start
    for run in runs:
        run.close()


@pytest.mark.parametrize(
    ("options", "rules"),
    [
        pytest.param({}, list(STEPS), id="auto"),
        pytest.param({"obstacle": UNSAFE}, [32, 8, 4, 2, 1, 0.5], id="cannot switch"),
        pytest.param({"is_auto": False}, [32, 8, 4], id="qsgd"),
    ],
)
@pytest.mark.parametrize(
    ("settings", "slow_steps"),
    [
        pytest.param({}, 0, id="steady"),
        pytest.param({}, 8, id="slow first steps"),
        pytest.param({"jitter": 0.2}, 0, id="jitter"),
        pytest.param({"jitter": 0.2, "last_bucket": 0.3, **GPU}, 8, id="like a GPU"),
    ],
)
def test_ten_runs_at_each_bandwidth_end_within_5_percent_of_the_best_fixed_rule(
    start, options, rules, settings, slow_steps
):
    for mbit in BANDWIDTHS:
        job = Job(mbit, **settings)
        costs = {rule: job.cost(rule) for rule in rules}
        for seed in range(10):
            run = start(job, seed, **options)
            run.train(1 + slow_steps, seconds=15 * job.seconds)
            # The last step may belong to a short trial of another bit width.
            rule = TRICKLE if run.train(150) == TRICKLE else mode(run.rules[-40:])
            assert costs[rule] <= 1.05 * min(costs.values()), (mbit, seed, run.rules)


@pytest.mark.parametrize(("mbit", "steps"), [(2.8, 4), (28, 4), (55, 6)])
def test_the_first_decision_takes_at_most_six_steps(start, mbit, steps):
    run = start(Job(mbit))
    run.train(7)
    assert run.rules.index(TRICKLE) == run.reported_steps == steps and not run.said


def test_a_late_switch_checks_fresh_steps_and_reports_the_right_step(start):
    run = start(Job(1400))
    assert run.train(100) == 32 and max(run.watched) == 5
    assert run.train(100, mbit=20) == TRICKLE
    steps = run.rules.index(TRICKLE)
    assert run.reported_steps == steps and run.watched[-2:] == [steps - 2, steps - 1]


@pytest.mark.parametrize("is_early", [True, False])
def test_an_obstacle_stays_and_is_reported_once_it_matters(start, is_early):
    run = start(Job(1400), obstacle=UNSAFE * is_early)
    run.train(50)
    assert UNSAFE not in str(run.said)
    run.obstacle = UNSAFE * (not is_early)
    run.train(100, mbit=20)
    run.obstacle = ""
    assert run.train(300, mbit=20) < 4 and UNSAFE in run.said[-1]


def test_an_obstacle_that_matters_later_does_not_repeat_the_choice(start):
    run = start(Job(200), obstacle=UNSAFE, low=())
    run.train(100)
    assert run.train(300, mbit=28) == 4
    choice, reason = run.said
    assert choice.startswith("quantizing") and UNSAFE not in choice
    assert reason.startswith("keeping the current bit width") and UNSAFE in reason


def test_the_last_checks_before_a_switch_count_as_a_pause(start, monkeypatch):
    monkeypatch.setattr(pauses, "total_seconds", 0.0)
    monkeypatch.setattr(pauses, "time", Mock(perf_counter=iter([1.0, 3.0]).__next__))
    assert start(Job(28)).train(10) == TRICKLE and pauses.total_seconds == 2


def test_a_check_for_skipped_steps_before_a_rest_prevents_a_late_switch(start, monkeypatch):
    last_obstacle = trial.Trial._last_obstacle
    run = start(Job(1400))
    monkeypatch.setattr(trial.Trial, "_last_obstacle", last_obstacle)
    run.train(2)
    step_hooks._on_skip_check()
    assert run.train(50) == 32 and run.driver.trial in trial.resting_trials
    assert run.train(200, mbit=20) != TRICKLE and "optimizer_step_was_skipped" in str(run.said)


def test_only_a_live_parameter_of_its_model_ends_a_resting_trial(start):
    run, parameter, stranger = start(Job(1400)), object(), object()
    pending = run.driver.trial
    pending._model.script_parameters = lambda: [parameter]
    pending.watch.is_frozen = lambda _: False
    pending.watch.ids.add(id(stranger))  # It has the address of a view that the watch has freed.
    run.train(50)
    trial.end_trials_of([stranger])
    assert pending in trial.resting_trials
    trial.end_trials_of([parameter])
    assert pending not in trial.resting_trials


def test_low_rank_gradients_may_be_ruled_out_while_another_width_is_timed(start):
    run = start(Job(2.8), obstacle=UNSAFE)
    assert run.train(60) < 4
    while run.train(1, mbit=1400) < 4:
        pass
    run.choice.offer({})
    assert run.train(60, mbit=1400) == 32


def test_one_slow_window_causes_no_switch(start):
    run = start(Job(1400))
    run.train(33)
    while run.train(1, mbit=20) == 32:
        pass
    assert run.train(300) == 32


@pytest.mark.parametrize("event", [{"outage": 240}, {"pause": 60}])
def test_an_outage_or_an_evaluation_in_any_step_causes_no_switch(start, event):
    for step in range(1, 20):
        run = start(Job(1400), step)
        run.train(step)
        run.train(1, **event)
        assert run.train(80) == 32, run.rules


@pytest.mark.parametrize("first", [0, 40])
def test_a_file_transfer_causes_no_switch(start, first):
    run = start(Job(1400))
    run.train(1 + first)
    run.is_disturbed = True
    run.train(300, mbit=5)
    run.train(1)
    run.is_disturbed = False
    assert run.train(100) == 32


def test_a_slow_update_pass_prevents_the_switch_only_until_the_network_is_slower(start):
    run = start(Job(28, update=1, factoring=2))
    assert run.train(100) == 4
    (message,) = run.said
    assert "For now, auto does not switch to trickle because" in message and "200 ms" in message
    assert len(run.watched) == 3
    assert run.train(150, mbit=1) == TRICKLE


def test_an_update_pass_that_was_timed_during_slow_steps_is_timed_again(start):
    run = start(Job(28, update=0.2, factoring=2))
    run.train(7, seconds=3, mbit=3.5)
    run.driver.report.at_end()
    assert "update pass would take about 600 ms" in run.said[-1]
    assert run.train(100) == TRICKLE


def test_a_slow_update_pass_does_not_repeat_the_choice_or_appear_in_a_later_one(start):
    run = start(Job(160, update=1, factoring=2))
    assert run.train(20) == 4 and len(run.said) == 1
    watched = len(run.watched)
    assert run.train(80) == 4 and len(run.watched) > watched
    assert run.train(600, mbit=9000) == 32
    assert len(run.said) == 2 and "trickle" not in str(run.said)


def test_the_speedup_estimate_learns_that_the_choice_is_about_to_change(start, monkeypatch):
    monkeypatch.setattr(driver, "meter", meter := Mock())
    run = start(Job(28))
    run.train(12, seconds=3)
    assert run.train(2) == 8
    run.driver.estimate_speedup(takes_shares=True)
    (source,) = meter().begin.call_args.args
    assert not (source.is_tuning or source.may_change())
    run.train(7)
    for _ in range(30):  # The estimate would be due after eight steps.
        run.train(1)
        assert source.may_change()
    assert run.rules[-1] == TRICKLE


def test_low_rank_gradients_give_way_to_trickle(start):
    run = start(Job(20, update=0.6))
    assert run.train(100) < 4
    assert run.train(100, mbit=1) == TRICKLE


@pytest.mark.parametrize(("script_bytes", "is_low"), [(0, True), (2e7, False)])
def test_the_bytes_of_the_script_lower_the_gain_from_low_rank_gradients(
    start, script_bytes, is_low
):
    run = start(Job(20, script_bytes=script_bytes), obstacle=UNSAFE)
    assert (run.train(100) < 4) == is_low
    assert run.choice.latest.script_bytes == script_bytes


@pytest.mark.parametrize("mbit", BANDWIDTHS)
def test_a_steady_run_rarely_leaves_its_bit_width(start, mbit):
    run = start(Job(mbit), obstacle=UNSAFE)
    bits = run.train(1200)
    assert run.rules.count(bits) > 0.95 * 1200 and len(list(groupby(run.rules))) <= 16
    assert len(run.said) <= 2 and run.choice.passes == 32


def test_a_slow_network_never_carries_more_than_four_bits(start):
    run = start(Job(9.3), is_auto=False)
    run.train(1200)
    assert set(run.rules) == {4}


def test_it_follows_a_network_that_changes(start):
    run = start(Job(1), obstacle=UNSAFE)
    for mbit, bits in (9000, 32), (14, 1), (1, 0.5), (93, 4), (9000, 32):
        assert run.train(600, mbit=mbit) == bits


@pytest.mark.parametrize(("low", "bits"), [((2, 1), 1), ((), 4)])
def test_it_chooses_only_the_low_rank_widths_that_are_offered(start, low, bits):
    assert start(Job(2.8), obstacle=UNSAFE, low=low).train(50) == bits


@pytest.mark.parametrize("is_gpu", [False, True])
def test_it_returns_to_4_bits_if_the_factors_take_longer_than_the_network(start, is_gpu):
    run = start(Job(28, factoring=2, is_gpu=is_gpu), obstacle=UNSAFE)
    assert run.train(50) == 4 and min(run.rules) < 4


def test_latency_is_a_reason_for_trickle_but_not_for_fewer_bits(start):
    assert start(Job(9000, round_trip=0.2)).train(10) == TRICKLE
    assert start(Job(9000, round_trip=0.2), obstacle=UNSAFE).train(100) == 32


def test_coding_that_takes_longer_than_the_network_is_given_up(start):
    assert start(Job(200, coding=2), is_auto=False).train(50) == 32


def bits_after(choice, timing):
    choice.observe(timing._replace(passes=choice.passes))
    choice.choose()
    return choice.bits


@pytest.mark.parametrize("longest", [0.03, 3])
def test_busy_cores_are_no_reason_to_quantize_or_to_switch(longest):
    chance = random.Random(0)
    for _ in range(50):
        choice = BitWidthTuner(measure=lambda: GIGABIT)
        for _ in range(40):
            wait = longest * chance.random()
            timing = Timing(wait, 0.05 + wait, sent_bytes=33e3 * choice.bits / 32)
            assert bits_after(choice, timing) == 32 and not choice.trickle_pays(2)


def test_a_distant_host_is_no_reason_to_quantize_a_short_message():
    choice = BitWidthTuner(measure=lambda: GIGABIT._replace(round_trip_seconds=0.01))
    while choice.settled is None:
        wait = 0.06 + 0.001 * choice.bits
        bits_after(choice, Timing(wait, 0.01 + wait, sent_bytes=1e3 * choice.bits))
    assert choice.bits == 32


@pytest.mark.parametrize(("error", "bits"), [(0.01, 4), (0.2, 32)])
def test_a_gain_must_exceed_its_standard_error(error, bits):
    choice = BitWidthTuner(measure=lambda: GIGABIT)
    assert bits_after(choice, Timing(0.0, 1.0, sent_bytes=1e5)) == 32
    assert bits_after(choice, Timing(0.2, 1.2, sent_bytes=2.5e7, error=error)) == bits


def test_fixed_bits_are_timed_only_once():
    choice = BitWidthTuner(8)
    assert bits_after(choice, Timing(9, 10)) == 8
    assert (choice.settled.wait, choice.passes) == (9, float("inf"))


@pytest.mark.parametrize(("sizes", "bits"), [({1: 0.25}, 1), ({2: 0.5}, 4)])
def test_a_fixed_low_rank_width_starts_after_the_offer(sizes, bits):
    choice = BitWidthTuner(1)
    assert (choice.bits, choice.passes, choice.is_waiting) == (4, float("inf"), True)
    choice.offer(sizes)
    assert bits_after(choice, Timing(0, 1)) == bits and choice.settled


def test_the_obstacle_is_reported_even_if_training_ends_before_a_choice(start):
    run = start(Job(2.8), obstacle=UNSAFE)
    run.train(4)
    for _ in range(2):
        run.driver.report.at_end()
    (message,) = run.said
    assert message.endswith(f"auto cannot switch to trickle because {UNSAFE}.")


def test_a_long_model_name_is_never_truncated():
    model = f"FSDP({'XLMRobertaForSequenceClassification' * 5})"
    assert model in wording.auto_hands_over(model, "bsp/trickle", 256, (1, 0))
    for bits in (4, 32):
        line = wording.gradients_travel(model, bits, 3e10, None, is_fixed=False)
        assert model in line and line.endswith(f"[qsgd:bits={bits}]")


def test_the_model_is_only_named_if_there_are_several(capsys, monkeypatch):
    monkeypatch.setattr(QsgdReporter, "_models", 0)
    for name, is_named in ("DDP(Generator)", False), ("DDP(Critic)", True):
        report = QsgdReporter(name, BitWidthTuner(), 2, prints=True)
        report.obstacle = UNSAFE
        report.at_end()
        assert (name in capsys.readouterr().err) == is_named
