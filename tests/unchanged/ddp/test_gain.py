"""The line with the gain: its estimate, its cause, and the steps from which it is made."""

import re
from types import SimpleNamespace

import pytest
import torch
from thread_communicator import thread_comms
from torch.utils.data import BatchSampler, DistributedSampler

from arignote.recorder.phases import HostClock
from arignote.unchanged.frameworks.global_batch import Recipe
from arignote.unchanged.qsgd.step import Timing
from arignote.unchanged.speedup import step_timer as meters
from arignote.unchanged.speedup.estimate import Remedies, Report, gain_of, verdict

GOOD = Report(1.0, 0.05, 0.05, batch=32, samples=64)
SLOW = Report(2.0, batch=24)
WAITING = Report(2.0, 1.0, 1.0, batch=24)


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
        ([Report(1.0, weight=16), Report(1.0, weight=8)], "ab", 1.5),
        ([Report(1.0, 0.1, 0.1, 0.4)] * 4, "abcd", 2.0),
    ],
)
def test_the_gain_is_over_the_first_host(reports, hosts, gain):
    assert gain_of(reports, hosts) == pytest.approx(gain)


def test_a_script_may_give_each_worker_a_batch_size_of_its_own():
    reports = [Report(1.0, weight=size, batch=size, samples=size) for size in (64, 32)]
    (line,) = verdict(reports, "ab", Remedies())
    assert "1.5 times as many" in line and line.endswith("the global batch is 48")


def test_a_good_gain_names_no_cause():
    assert verdict([GOOD] * 2, "ab", Remedies()) == [
        "2 hosts train on 1.9 times as many samples per second as this one alone (estimated); the "
        "global batch is 64 (2 workers x 32)"
    ]
    assert verdict([GOOD._replace(samples=0)] * 2, "ab", Remedies())[0].endswith("(estimated)")


@pytest.mark.parametrize(
    ("hosts", "batch", "accumulation", "total", "alone", "part"),
    [
        ("ab", 2, 8, "32 (2 workers x batch size 2 x accumulation 8)", "steps=16", "half"),
        ("aabb", 8, 1, "32 (4 workers x batch size 8 x accumulation 1)", "steps=2", "half"),
        ("aab", 2, 2, "12 (3 workers x batch size 2 x accumulation 2)", "steps=3", "2/3"),
        ("aab", 3, 1, "9 (3 workers x batch size 3 x accumulation 1)", "", "2/3"),
        ("abc", 0, 1, "3 workers x the batch size x accumulation 1", "steps=3", "1/3"),
    ],
)
def test_the_global_batch_is_stated_with_its_factors(
    hosts, batch, accumulation, total, alone, part
):
    recipe = Recipe(("batch", "steps"), batch, accumulation)
    _, factors, setting = verdict([GOOD] * len(hosts), hosts, Remedies(), (), recipe)
    assert factors == f"the global batch is {total}" + (
        alone and f", as on one machine with {alone}"
    )
    assert setting.startswith(f"{part} of one machine's steps, or else {part} of its batch size")


def test_whoever_has_halved_the_accumulation_finds_the_old_value_and_no_further_one():
    before, after = (
        verdict([GOOD] * 2, "ab", Remedies(), (), Recipe(("batch", "steps"), 2, steps))
        for steps in (8, 4)
    )
    assert re.findall(r"steps=(\d+)", " ".join(after)) == ["8"] and after[2] == before[2]


def test_shares_that_were_given_are_not_advised_again(monkeypatch):
    monkeypatch.setenv("ARIGNOTE_SHARES", "2,1")

    def advice(slowness):
        reports = [Report(8.0 * slowness, 8.0 * slowness - 16, weight=16, batch=24)]
        return verdict([*reports, Report(8.0 * slowness, weight=8, batch=24)], "ab", Remedies())[1:]

    assert advice(2) == [] and "--shares 5,1 instead" in advice(5)[0]


@pytest.mark.parametrize(
    ("reports", "hosts", "remedies", "words"),
    [
        ([WAITING, SLOW], "ab", (), "b has 50% of a's .* --shares 2,1 .* 1.5 times, if memory"),
        ([SLOW, WAITING], "ab", (), "a has 50% of b's .* --shares 1,2 .* 3.0 times"),
        ([WAITING, WAITING, SLOW], "aab", (), "of worker 0's.* --shares 2,2,1 "),
        ([WAITING._replace(batch=0), SLOW], "ab", (), "2,1 and a DistributedSampler"),
        ([WAITING._replace(batch=2), SLOW], "ab", (), "needs a larger one"),
        ([WAITING, SLOW], "ab", (False,), "FSDP and DeepSpeed need"),
        ([Report(1, 0.4, 0.35, 0.1)] * 2, "ab", (True, "X"), "35% .* waits for the link: use X$"),
        ([Report(1, 0.4, 0.35)] * 2, "ab", (), "waits for the link: use larger batches"),
        ([Report(1, 0.1, 0.1, 0.3)] * 2, "ab", (), "own collectives take 30%"),
        ([Report(1, 0.8, 0.8), Report(1, script=0.8)], "ab", (), "own collectives take 80%"),
        ([Report(1.8, 0.3)] * 2, "ab", (True, "X"), "exchange takes 17% of a step: use larger"),
        ([Report(0.1, 0.04, 0.011)] * 2, "ab", (False,), "takes 40% .*set_requires_gradient_sync"),
        # With so many hosts, auto would not hand over.
        ([Report(1, 0.15, 0.15)] * 8, "abcdefgh", (True, "X"), "for the link: use larger"),
        ([WAITING, SLOW], ["a" * 60, "b" * 60], (), "worker 1 has .* --shares 2,1"),
    ],
)
def test_a_poor_gain_names_what_costs_most(reports, hosts, remedies, words):
    _, line = verdict(reports, hosts, Remedies(*remedies))
    assert re.search(words, line) and len(f"arignote: {line}") <= 160


def test_two_pieces_of_advice_do_not_contradict_each_other():
    recipe = Recipe(("per_device_train_batch_size", "gradient_accumulation_steps"), 2, 2)
    lines = verdict([Report(1, 0.4, 0.4)] * 4, "abcd", Remedies(), ["transformers.trainer"], recipe)
    assert lines[1].endswith("if the global batch may grow, raise gradient_accumulation_steps")
    assert lines[2].endswith("with gradient_accumulation_steps=8") and "1/4 of" in lines[3]
    assert all(len(f"arignote: {line}") <= 160 for line in lines)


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

    monkeypatch.setattr(meters, "HostClock", lambda: Clock(lambda: run.now))
    monkeypatch.setattr(meters, "say", run.lines.append)
    monkeypatch.setattr(meters.changed_batches, "current", None)
    run.meters = [meters.Meter(comm) for comm in thread_comms(2, hosts="ab")]
    batches = BatchSampler(DistributedSampler(range(99), 2, 0), 4, False)

    def begin():
        for one in run.meters:
            one.begin(meters.Source(torch.device("cpu"), Remedies(), lambda seconds: seconds))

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
    run.begin, run.steps = begin, steps
    run.gains = lambda: re.findall(r"([\d.]+) times as many", " ".join(run.lines))
    return run


def test_the_line_comes_soon_and_only_once(run):
    run.steps(5)
    run.steps(1, busy=60)  # This is an evaluation.
    run.steps(3)
    assert run.gains() == ["2.0"] and "the global batch is 16 (2 workers x 8)" in run.lines[0]
    run.steps(56)
    run.begin()
    run.steps(64, wait=1.0, busy=0.0)
    for one in run.meters:
        one.speak()
    assert run.gains() == ["2.0"]


@pytest.mark.parametrize("steps", [5, 40])
def test_steps_in_which_files_fill_the_link_are_left_out(run, monkeypatch, steps):
    run.steps(1)
    with monkeypatch.context() as patch:
        patch.setattr(meters.FileTraffic, "has_disturbed", lambda _: True)
        run.steps(steps, wait=1.0)
    run.steps(70)
    run.meters[0].speak()
    assert run.gains() == ["2.0"]


@pytest.mark.parametrize("step", [1, 4, 8])
def test_an_outage_does_not_lower_the_gain(run, step):
    run.steps(step)
    run.steps(1, wait=240)
    run.steps(20)
    assert run.gains() == ["2.0"] and len(run.lines) == 1


def test_a_short_run_gets_no_line(run):
    run.steps(200, busy=0.01)
    run.meters[0].speak()
    assert run.lines == []


def test_nobody_waits_for_a_gpu_or_for_a_worker(run):
    run.is_gpu_behind = True
    run.steps(12, wait=0.25)
    assert run.lines == []
    run.is_gpu_behind = False
    run.steps(1, wait=0.25)
    run.steps(100, workers=1)
    run.meters[0].speak()
    assert run.gains() == ["1.6"]


@pytest.mark.parametrize(
    ("explained", "words"),
    [
        (0, "the exchange takes 50%"),
        (0.3, "30% of a step waits for the link"),
        (9, "50% of a step waits"),
    ],
)
def test_the_link_is_blamed_only_for_what_it_explains(run, explained, words):
    run.steps(9, wait=1.0, timing=Timing(0.5, 1.0, explained=explained))
    assert words in run.lines[1]


@pytest.mark.parametrize(
    ("module", "words"),
    [
        ("accelerate_my_model", "no_sync"),
        ("transformers.trainer", "raise gradient_accumulation_steps"),
        ("accelerate.optimizer", "raise gradient_accumulation_steps, with accumulate()"),
        ("lightning.pytorch.core.optimizer", "accumulate_grad_batches"),
        ("lightning.fabric.wrappers", "no_backward_sync"),
        ("deepspeed.runtime.zero.stage3", "raise gradient_accumulation_steps"),
    ],
)
def test_the_advice_has_the_words_of_the_framework_that_makes_the_steps(run, module, words):
    eval("run.steps(9, wait=9.0)", {"__name__": module, "run": run})
    assert words in run.lines[1] and len(f"arignote: {run.lines[1]}") <= 160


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
    assert [line.rpartition("length ")[2] for line in run.lines] == ["2 x N"] * repeats
