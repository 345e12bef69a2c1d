"""The decisions of doctor's speed measurement, as worker 0 makes them beside an imitated peer."""

from __future__ import annotations

import inspect
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch

from arignote.base import accelerator
from arignote.tools.doctor import speed_trial

CPU = torch.device("cpu")
SIZES = speed_trial._SIZES


def two_hosts(other=lambda own: own):
    """Return a communicator whose second worker contributes `other(own)` to each all-gather."""
    peers = [SimpleNamespace(rank=rank, host=host) for rank, host in enumerate("ab")]

    def allgather_object(own, _):
        is_place = isinstance(own, list)
        return [own, ["b", "b"] if is_place else other(own)]

    return SimpleNamespace(rank=0, size=2, peers=peers, allgather_object=allgather_object)


@pytest.fixture
def plan(monkeypatch):
    """Return the rows and notes for a 3.2M model whose steps take 0.2 s alone, and else 0.25 s."""

    def measure(run, method, size, ranks):
        step_seconds = 0.2 if ranks == [0] else 0.25
        return {"is_calculated": False, "step_seconds": step_seconds, "sent_bytes": 1}

    def run(mbit, comm):
        link = {"there_mbit": 1000, "back_mbit": mbit, "latency_us": 0}
        monkeypatch.setattr(speed_trial, "_links", lambda *_: [link])
        *_, last = speed_trial.results(comm, "a", CPU)
        run.speed = last["speed"]
        return last["speed"]["methods"], last["notes"]

    monkeypatch.setattr(speed_trial, "time", SimpleNamespace(monotonic=lambda: 0.0))
    monkeypatch.setattr(speed_trial, "_TIMED_SECONDS", 5.0)
    monkeypatch.setattr(speed_trial.unused_rule, "note_training", lambda: None)
    monkeypatch.setattr(speed_trial._Run, "choose_size", lambda _: (SIZES[3], 0.2, []))
    monkeypatch.setattr(speed_trial._Run, "accumulate", lambda _, *found: found)
    monkeypatch.setattr(speed_trial._Run, "measure", measure)
    return run


@pytest.mark.parametrize(
    ("mbit", "skipped"),
    [
        (20, []),
        (10, ["plain DDP"]),
        (1, ["plain DDP", "qsgd"]),
        (0.05, ["plain DDP", "qsgd", "trickle"]),
    ],
)
def test_methods_that_would_take_too_long_are_calculated(plan, mbit, skipped):
    rows, notes = plan(mbit, two_hosts())
    assert [name for name, row in rows.items() if row["is_calculated"]] == skipped
    assert [note.partition(" was not measured")[0] for note in notes] == skipped


def test_speedups_compare_throughput(plan):
    rows, _ = plan(10, two_hosts())
    assert rows["qsgd"]["speedup"] == pytest.approx(2 * 0.2 / 0.25)
    # 3.24M float32 gradients take 10.4 s at 10 Mbit/s.
    assert rows["plain DDP"]["step_seconds"] == pytest.approx(0.2 + 10.37, abs=0.01)
    assert rows["plain DDP"]["speedup"] == pytest.approx(2 * 0.2 / 10.57, rel=0.01)


def test_r_compares_the_slowest_direction_with_the_first_hosts_step(plan):
    plan(10, two_hosts())
    assert plan.speed["ratio"] == pytest.approx(10.37 / 0.2, rel=0.01)


@pytest.mark.parametrize(
    ("batch_seconds", "update_seconds", "batches"),
    [(0.02, 0.01, 12), (0.055, 0.005, 4), (0.19, 0.01, 1), (2.0, 0.1, 1)],
)
def test_gradients_are_accumulated_for_about_a_quarter_of_a_second(
    monkeypatch, batch_seconds, update_seconds, batches
):
    def seconds(_, size):
        return size.accumulation * batch_seconds + update_seconds

    monkeypatch.setattr(speed_trial, "_STEP_SECONDS", 0.25)
    monkeypatch.setattr(speed_trial._Run, "_compute_seconds", seconds)
    # The simulated timings replace this method's result.
    accumulate = inspect.unwrap(speed_trial._Run.accumulate)
    size, found = accumulate(speed_trial._Run(two_hosts(), CPU), SIZES[3], seconds(None, SIZES[3]))
    assert (size, found) == (SIZES[3]._replace(accumulation=batches), seconds(None, size))


def test_only_the_last_batch_of_a_step_synchronizes(monkeypatch):
    events = []

    @contextmanager
    def no_sync():
        events.append("no_sync")
        yield
        events.append("sync")

    def wrap(module, *_):
        module.no_sync = no_sync
        module.norm.weight.register_hook(lambda _: events.append("backward"))
        return module

    monkeypatch.setattr(speed_trial, "_wrap", wrap)
    speed_trial._Run(two_hosts(), CPU)._new_step(SIZES[0]._replace(accumulation=3), "qsgd")()
    assert events == ["no_sync", "backward", "sync"] * 2 + ["backward"]


def test_the_worker_with_the_least_time_left_decides_for_all(plan):
    rows, _ = plan(1000, two_hosts(lambda own: 99.0 if own == 0.0 else own))
    assert [row["is_calculated"] for row in rows.values()] == [False, True, True, True]


@pytest.mark.parametrize(
    ("step_seconds", "free_there", "chosen", "is_noted"),
    [(1.0, 1e12, 0, False), (0.01, 1e12, -1, False), (0.01, 2e9, -2, True)],
)
def test_the_model_suits_the_weakest_worker(
    monkeypatch, step_seconds, free_there, chosen, is_noted
):
    monkeypatch.setattr(accelerator, "available", lambda: False)
    monkeypatch.setattr(speed_trial, "free_memory_bytes", lambda: 1e12)
    monkeypatch.setattr(speed_trial._Run, "_new_step", lambda *_: None)
    monkeypatch.setattr(speed_trial._Run, "_time", lambda *_: step_seconds)
    comm = two_hosts(lambda own: free_there if own == 1e12 else own)
    size, _, notes = speed_trial._Run(comm, CPU).choose_size()
    assert size == SIZES[chosen]
    assert ["only 2,000 MB of free memory" in note for note in notes] == [True] * is_noted


@pytest.mark.parametrize("theirs", ["bfloat16", "float16", "float32"])
def test_mixed_devices_use_a_precision_that_all_support(monkeypatch, theirs):
    monkeypatch.setattr(accelerator, "computes_bf16", lambda _: True)
    assert speed_trial._Run(two_hosts(lambda _: theirs), torch.device("cuda")).precision == theirs


def test_the_step_time_is_the_slowest_workers_and_leaves_out_the_warm_up(monkeypatch):
    durations, now = iter([60, 1, 2, 3]), [0]
    monkeypatch.setattr(speed_trial, "time", SimpleNamespace(perf_counter=lambda: sum(now)))
    run = speed_trial._Run(two_hosts(lambda own: own * 2), CPU)
    assert run._time(lambda: now.append(next(durations)), 1, 3) == 4


def test_float16_steps_scale_the_loss(monkeypatch):
    gradients = []
    monkeypatch.setattr(speed_trial, "_wrap", lambda module, *_: watched(module))

    def watched(module):
        module.norm.weight.register_hook(lambda gradient: gradients.append(gradient.norm().item()))
        return module

    # Building the network later would change the first run's batch.
    speed_trial._network(SIZES[0].width, SIZES[0].layers, SIZES[0].length)
    for precision in ("float32", "float16"):
        run = speed_trial._Run(two_hosts(), CPU)
        run.precision = precision
        run._new_step(SIZES[0], "qsgd")()
    assert gradients[1] == pytest.approx(1024 * gradients[0], rel=0.05)
