"""The line with the gain: its estimate, its cause, and the steps from which it is made."""

import re
from types import SimpleNamespace

import pytest
import torch
from thread_communicator import thread_comms
from torch.utils.data import BatchSampler, DistributedSampler

from arignote.drop_in.frameworks import global_batch
from arignote.drop_in.frameworks.global_batch import Recipe
from arignote.drop_in.qsgd.step import Timing
from arignote.drop_in.speedup import step_timer as meters
from arignote.drop_in.speedup.batch_size import describe
from arignote.drop_in.speedup.estimate import Remedies, StepReport, gain_of, verdict
from arignote.recorder.phases import HostClock

GOOD = StepReport(1.0, 0.05, 0.05, batch=32, samples=64)
SLOW = StepReport(2.0, batch=24)
WAITING = StepReport(2.0, 1.0, 1.0, batch=24)
BATCH_LINE = "the global batch size is 16 (2 workers x 8 per worker)"


@pytest.fixture(autouse=True)
def launcher(monkeypatch):
    monkeypatch.setenv("ARIGNOTE_STARTED", "1")


@pytest.mark.parametrize(
    ("reports", "hosts", "gain"),
    [
        ([GOOD] * 2, "ab", 1.9),
        ([GOOD] * 3, "aab", 1.425),
        ([WAITING, SLOW], "ab", 1.0),
        ([SLOW, WAITING], "ab", 2.0),
        ([StepReport(1.0, weight=16), StepReport(1.0, weight=8)], "ab", 1.5),
        ([StepReport(1.0, 0.1, 0.1, 0.4)] * 4, "abcd", 2.0),
    ],
)
def test_the_gain_is_over_the_first_host(reports, hosts, gain):
    assert gain_of(reports, hosts) == pytest.approx(gain)


def test_a_script_may_give_each_worker_a_batch_size_of_its_own():
    reports = [StepReport(1.0, weight=size, batch=size, samples=size) for size in (64, 32)]
    assert "at most 1.5x" in verdict(reports, "ab", Remedies())
    recipe = Recipe(("batch", "steps"), 32, 1)
    assert describe([64, 32], "ab", recipe) == "the global batch size is 48"


def test_a_good_speedup_is_an_upper_bound_and_names_no_cause():
    assert verdict([GOOD] * 2, "ab", Remedies()) == (
        "the estimated speedup on 2 hosts is at most 1.9x compared with this host alone"
    )


@pytest.mark.parametrize(
    ("reports", "hosts", "words"),
    [
        ([StepReport(1, 0.46, 0.46)] * 2, "ab", "at most 1.08x.* use larger batches"),
        ([StepReport(1, 0.8, 0.8)] * 2, "ab", "at most 0.40x.* use larger batches"),
        ([WAITING, SLOW], "ab", "at most 1.00x.* use --shares 2,1"),
        ([GOOD] * 9, "a" * 8 + "b", "at most 1.07x.* add more or faster workers"),
    ],
)
def test_a_speedup_below_1_1_says_that_one_machine_is_as_fast_and_what_helps(reports, hosts, words):
    line = verdict(reports, hosts, Remedies())
    assert "this machine alone is probably as fast or faster" in line and re.search(words, line)


def test_a_speedup_above_1_1_does_not_recommend_one_machine():
    line = verdict([StepReport(1, 0.44, 0.44)] * 2, "ab", Remedies())
    assert "at most 1.1x" in line and "as fast or faster" not in line


@pytest.mark.parametrize(
    ("hosts", "batch", "accumulation", "total", "alone"),
    [
        ("ab", 2, 8, "32 (2 workers x batch size 2 x gradient accumulation 8)", "steps=16"),
        ("aabb", 8, 1, "32 (4 workers x batch size 8 x gradient accumulation 1)", "steps=2"),
        ("aab", 2, 2, "12 (3 workers x batch size 2 x gradient accumulation 2)", "steps=3"),
        ("aab", 3, 1, "9 (3 workers x batch size 3 x gradient accumulation 1)", ""),
        ("abc", 0, 1, "3 workers x the per-worker batch size x gradient accumulation 1", "steps=3"),
    ],
)
def test_the_global_batch_is_stated_with_its_factors(hosts, batch, accumulation, total, alone):
    line = describe([], hosts, Recipe(("batch", "steps"), batch, accumulation))
    same = alone and f", the same as on one machine with {alone}"
    assert line == f"the global batch size is {total}{same}"


def test_an_unknown_global_batch_is_not_guessed():
    assert describe([0, 0], "ab", None) == describe([64, 32], "abc", None) == ""


def test_shares_that_were_given_are_not_advised_again(monkeypatch):
    monkeypatch.setenv("ARIGNOTE_SHARES", "2,1")

    def advice(slowness):
        reports = [StepReport(8.0 * slowness, 8.0 * slowness - 16, weight=16, batch=24)]
        return verdict([*reports, StepReport(8.0 * slowness, weight=8, batch=24)], "ab", Remedies())

    assert "--shares" not in advice(2) and "--shares 5,1 instead" in advice(5)


@pytest.mark.parametrize(
    ("reports", "hosts", "remedies", "words"),
    [
        ([WAITING, SLOW], "ab", (), "of b is only 50% .* a. If memory .* --shares 2,1 .* 1.5x"),
        ([SLOW, WAITING], "ab", (), "of a is only 50% .* of b.* --shares 1,2 .* 3.0x"),
        ([WAITING, WAITING, SLOW], "aab", (), "of worker 0.* --shares 2,2,1 "),
        ([WAITING._replace(batch=0), SLOW], "ab", (), "2,1 with a DistributedSampler"),
        ([WAITING._replace(batch=2), SLOW], "ab", (), "Increase the batch size"),
        ([WAITING, SLOW], "ab", (False,), "FSDP and DeepSpeed wait"),
        (
            [StepReport(1, 0.4, 0.35, 0.1)] * 2,
            "ab",
            (True, "X"),
            "network takes 35% of each step. Use X",
        ),
        ([StepReport(1, 0.4, 0.35)] * 2, "ab", (), "network takes .* use larger batches"),
        ([StepReport(1, 0.1, 0.1, 0.3)] * 2, "ab", (), "its framework take 30%"),
        ([StepReport(1, 0.8, 0.8), StepReport(1, script=0.8)], "ab", (), "its framework take 80%"),
        ([StepReport(1.8, 0.3)] * 2, "ab", (True, "X"), "the workers takes 17% .* use larger"),
        (
            [StepReport(0.1, 0.04, 0.011)] * 2,
            "ab",
            (False,),
            "takes 40% .*set_requires_gradient_sync",
        ),
        # With so many hosts, auto would not hand over.
        ([StepReport(1, 0.11, 0.11)] * 8, "abcdefgh", (True, "X"), "network takes .* use larger"),
        ([WAITING, SLOW], ["a" * 60, "b" * 60], (), "of b{60} is .* a{60}.* --shares 2,1"),
    ],
)
def test_a_poor_gain_names_what_costs_most(reports, hosts, remedies, words):
    assert re.search(words, verdict(reports, hosts, Remedies(*remedies)))


class Owner:
    pass


@pytest.fixture
def run(monkeypatch):
    """Two workers in one thread, on a clock of the test's own."""
    run = SimpleNamespace(lines=[], now=0.0, is_gpu_behind=False, owner=Owner(), other=Owner())

    class Clock(HostClock):
        def seconds(self, since, until, *, wait):
            assert not wait
            return None if run.is_gpu_behind else until - since

    run.batch_lines = []

    def say(line):
        (run.batch_lines if line.startswith("the global batch") else run.lines).append(line)

    monkeypatch.setattr(meters, "HostClock", lambda: Clock(lambda: run.now))
    monkeypatch.setattr(meters, "time", SimpleNamespace(perf_counter=lambda: run.now))
    monkeypatch.setattr(meters.pauses, "time", meters.time)
    monkeypatch.setattr(meters, "say", say)
    monkeypatch.setattr(meters.traffic, "by_sender", {})
    monkeypatch.setattr(meters.changed_batches, "current", None)
    run.meters = [meters.Meter(comm) for comm in thread_comms(2, hosts="ab")]
    batches = BatchSampler(DistributedSampler(range(99), 2, 0), 4, False)

    def begin(**options):
        for one in run.meters:
            one.begin(
                meters.Source(torch.device("cpu"), Remedies(), lambda seconds: seconds, **options)
            )

    def steps(count, wait=0.0, busy=1.0, workers=2, timing=None):
        """Each step accumulates two batches, and has two optimizers."""
        for _ in range(count):
            for one in run.meters[:workers]:
                one.note_batch(batches)
                one.note_batch(batches)
                with torch.no_grad():
                    one.note_batch(batches)
                one.note_pass(timing)
                one.note_pass(timing)
                one.enter()
            run.now += wait
            for one in run.meters[:workers]:
                one.leave("exchange")
            run.now += busy
            for one in reversed(run.meters[:workers]):
                one.after_step(run.owner)
                one.after_step(run.other)

    begin()
    run.begin, run.steps, run.end = begin, steps, lambda: run.meters[0].at_end()
    run.gains = lambda: re.findall(r"at most ([\d.]+)x", " ".join(run.lines))
    return run


def test_the_estimate_counts_the_waits_of_all_passes_of_a_step(run):
    for one in run.meters:
        one._source.passes_per_step = lambda: 2
    run.steps(10, wait=1.0, timing=Timing(0.5, 1.0, explained=0.5))
    assert run.gains() == ["1.00"]
    assert "network takes 50% of each step. If a step's backward passes" in run.lines[0]


def test_only_a_poor_estimate_comes_early_and_only_once(run):
    run.steps(40)
    assert run.lines == [] and run.batch_lines == [BATCH_LINE]
    run.begin(is_tuning=True)
    run.steps(20, wait=3.0)
    assert run.lines == []
    for _ in range(2):
        run.begin()
        run.steps(20, wait=3.0)
    assert run.gains() == ["0.50"]


def test_the_early_estimate_waits_while_the_rule_revises_its_choice(run):
    run.begin(may_change=lambda: run.now < 100)
    run.steps(24, wait=3.0)
    assert run.lines == []
    run.steps(40, wait=3.0)
    assert run.gains() == ["0.50"]


def test_the_summary_has_the_last_rule_and_the_speedup_of_the_whole_loop(run):
    run.begin(is_tuning=True, rule=lambda: "qsgd:bits=4")
    run.steps(5, wait=3.0)
    run.begin(sent_bytes=lambda: 1600 * run.now)
    run.steps(32, wait=0.25)
    run.end()
    assert run.lines == [
        "training ended with trickle. The average host sent 2 kB per step, and the workers spent "
        "20% of each step on communication and waiting.",
        # One machine would compute 2 * 37 batches in 74 s, and this run took 60 s.
        "the estimated speedup on 2 hosts is at most 1.2x compared with this host alone. Waiting "
        "for the network takes 20% of each step. To sync less often, use larger batches or "
        "accumulate gradients with no_sync().",
    ]


def test_the_steps_in_which_trickle_tunes_itself_count_only_for_the_speedup(run):
    run.begin(unsettled_steps=6)
    run.steps(6, wait=4.0)
    run.steps(30)
    run.end()
    assert "spent 0% of each step" in run.lines[0] and run.gains() == ["1.2"]


def test_an_evaluation_gets_no_speedup(run):
    run.steps(5)
    run.steps(1, busy=22)
    run.steps(14)
    run.end()
    assert "spent 0% of each step" in run.lines[0] and run.gains() == ["1.5"]


def pause(run, seconds):
    with meters.pauses.counted():
        run.now += seconds


@pytest.mark.parametrize("is_switch", [False, True], ids=["a bandwidth test", "the switch"])
def test_one_machine_would_not_need_arignotes_own_pauses(run, is_switch):
    run.steps(5)
    pause(run, 13 * is_switch)
    run.steps(1, wait=13 * (not is_switch))
    run.steps(14)
    run.end()
    assert run.gains() == ["1.2"]  # One machine would need 40 s, and this run took 32 s.


@pytest.mark.parametrize(
    ("paused", "evaluation", "words"),
    [(30, 0, "tuning took much of this run. A longer"), (0, 900, "other work, such as evalu")],
)
def test_a_poor_estimate_is_explained_if_the_final_steps_gain(run, paused, evaluation, words):
    run.steps(5)
    pause(run, paused)
    run.now += evaluation
    run.steps(10)
    run.end()
    assert f"faster. The final steps had a speedup of up to 2.0x, but {words}" in run.lines[-1]


@pytest.mark.parametrize("steps", [5, 40])
def test_steps_in_which_files_fill_the_link_cause_no_early_estimate(run, monkeypatch, steps):
    run.steps(1)
    with monkeypatch.context() as patch:
        patch.setattr(meters.FileTraffic, "has_disturbed", lambda _: True)
        run.steps(steps, wait=9.0)
    run.steps(70)
    assert run.lines == []


@pytest.mark.parametrize("step", [1, 4, 8])
def test_an_outage_causes_no_early_estimate(run, step):
    run.steps(step)
    run.steps(1, wait=240)
    run.steps(20)
    assert run.lines == []


@pytest.mark.parametrize(("steps", "workers"), [(2, 2), (8, 2), (200, 2), (30, 1)])
def test_a_short_run_gets_a_summary_even_without_the_reports_of_other_workers(run, steps, workers):
    run.steps(steps, wait=0.002, busy=0.008, workers=workers)
    run.end()
    assert "spent 20% of each step" in run.lines[0] and run.gains() == ["1.6"]


def test_a_single_step_gets_a_summary_without_times(run):
    run.steps(1)
    run.end()
    assert run.lines == ["training ended with trickle. The average host sent 0 kB per step."]


def sending_steps(run, counts, *, begins_late, **options):
    """Run one stage for each of `counts`, in which every step sends 8 kB."""
    run.meters = [meters.Meter(comm) for comm in thread_comms(2, hosts="ab")]
    sent = []
    options["sent_bytes"] = lambda: sum(sent)
    for count in counts:
        for step in range(count):
            if step == 0 and not begins_late:
                run.begin(**options)
            sent.append(8000)
            if step == 0 and begins_late:
                run.begin(**options)
            run.steps(1, wait=0.25)


@pytest.mark.parametrize("begins_late", [False, True], ids=["DDP", "FSDP and DeepSpeed"])
@pytest.mark.parametrize("counts", [[1], [2], [5, 1], [5, 4]], ids=str)
def test_the_summary_has_the_bytes_of_whole_steps(run, counts, begins_late):
    sending_steps(run, counts, begins_late=begins_late)
    run.end()
    assert "The average host sent 8 kB per step" in run.lines[0]


def test_a_collective_after_the_last_step_is_neither_counted_nor_blamed(run):
    sending_steps(run, [5], begins_late=False)
    meters.traffic.by_sender["the script's all_gather"] = 1e9
    run.end()
    assert "sent 8 kB per step, and" in run.lines[0]
    assert "Waiting for the network takes 20%" in run.lines[1]


def test_a_subgroup_gets_a_summary_without_an_estimate(run):
    sending_steps(run, [20], begins_late=False, has_all_workers=False)
    run.end()
    (line,) = run.lines + run.batch_lines
    assert line.endswith("In the process group of worker 0, the average host sent 8 kB per step.")


def test_a_subgroup_does_not_interrupt_the_timing_of_a_model_of_all_workers(run):
    run.steps(5)
    run.begin(has_all_workers=False)
    run.steps(20)
    run.end()
    assert "The average host sent" in run.lines[0] and run.gains() == ["2.0"]


def test_a_graph_capture_keeps_the_summary_and_queries_no_event(run, monkeypatch):
    sending_steps(run, [4], begins_late=False)
    first = run.meters[0]
    first._is_on_gpu, first._clock.seconds = True, None
    monkeypatch.setattr(meters.accelerator, "is_capturing", lambda _: True)
    assert not first.enter()
    run.end()
    assert run.lines == ["training ended with trickle. The average host sent 8 kB per step."]


def test_the_global_batch_is_printed_once_in_the_first_steps_while_the_rule_is_still_tuning(run):
    run.meters = [meters.Meter(comm) for comm in thread_comms(2, hosts="ab")]
    for one in run.meters:
        one.batch_counter.start()
    run.steps(4, busy=0.001)
    assert run.batch_lines == [BATCH_LINE]
    run.begin()
    run.steps(40)
    run.meters[0].at_end()
    assert run.batch_lines == [BATCH_LINE]


def test_a_run_of_two_steps_prints_the_global_batch(run):
    run.steps(2, busy=0.001)
    run.meters[0].at_end()
    assert run.batch_lines == [BATCH_LINE]


def test_a_run_of_one_step_prints_the_global_batch_of_its_framework(run, monkeypatch):
    monkeypatch.setattr(global_batch, "recipe_of_caller", lambda: Recipe(("batch", "steps"), 4, 2))
    run.steps(1, busy=0.001)
    run.meters[0].at_end()
    (line,) = run.batch_lines
    assert line.startswith("the global batch size is 16 (2 workers x batch size 4")


def test_the_global_batch_does_not_wait_for_a_silent_worker(run):
    run.steps(8, workers=1)
    assert run.batch_lines == [BATCH_LINE]


def test_nobody_waits_for_a_gpu_or_for_a_worker(run):
    run.is_gpu_behind = True
    run.steps(12, wait=3)
    assert run.lines == []
    run.is_gpu_behind = False
    run.steps(1, wait=3)
    run.steps(100, workers=1)
    run.meters[0].speak()
    assert run.gains() == ["0.50"]


@pytest.mark.parametrize(
    ("explained", "words"),
    [
        (0, "the workers takes 50%"),
        (0.3, "the network takes 30%"),
        (9, "the network takes 50%"),
    ],
)
def test_the_link_is_blamed_only_for_what_it_explains(run, explained, words):
    run.steps(9, wait=1.0, timing=Timing(0.5, 1.0, explained=explained))
    assert words in run.lines[0]


@pytest.mark.parametrize(
    ("module", "words"),
    [
        ("accelerate_my_model", "no_sync"),
        ("transformers.trainer", "increase gradient_accumulation_steps"),
        ("accelerate.optimizer", "gradient_accumulation_steps and use accelerator.accumulate()"),
        ("lightning.pytorch.core.optimizer", "accumulate_grad_batches"),
        ("lightning.fabric.wrappers", "no_backward_sync"),
        ("deepspeed.runtime.zero.stage3", "increase gradient_accumulation_steps"),
    ],
)
def test_the_advice_has_the_words_of_the_framework_that_makes_the_steps(run, module, words):
    eval("run.steps(9, wait=9.0)", {"__name__": module, "run": run})
    assert words in run.lines[0]


@pytest.mark.parametrize(
    ("options", "repeats"),
    [({}, True), ({"split_batches": True}, False), ({"step_with_optimizer": False}, False)],
)
def test_a_scheduler_that_accelerate_repeats_gets_a_line(run, monkeypatch, options, repeats):
    from accelerate import scheduler

    # The patch would outlast the test, and the true step needs an Accelerator.
    monkeypatch.setattr(scheduler.AcceleratedScheduler, "step", lambda _: None)
    meters.on_repeated_scheduler_steps(run.meters[0].note_repeated_schedule)
    for _ in range(2):
        scheduler.AcceleratedScheduler(None, [], **options).step()
    assert [line.rpartition("length to ")[2] for line in run.lines] == ["2 x N."] * repeats
