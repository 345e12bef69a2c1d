"""Which worker trains on which part: every part once, in whole steps, whatever the workers do."""

from __future__ import annotations

import threading
import time
from itertools import chain, pairwise
from typing import Any

import pytest
from limits import WAIT_SECONDS
from thread_communicator import run_threads, thread_comms

from arignote.comm.base import Communicator
from arignote.comm.serial import SerialCommunicator
from arignote.data.sharding import shared_slice
from arignote.recorder import phases
from arignote.recorder.phases import HostClock, Recorder
from arignote.trainer import scheduler as scheduler_module
from arignote.trainer.scheduler import Balance, BatchScheduler, DynamicScheduler, new_shares
from arignote.trainer.torch_task import TorchTask

HOSTS = ((), ("a", "b", "a", "b"))


def run(size: int, work: Any, hosts: Any = ()) -> list[Any]:
    if size == 1:
        return [work(SerialCommunicator())]
    return run_threads(thread_comms(size, hosts=hosts[:size]), work)


@pytest.mark.parametrize("hosts", HOSTS, ids=["shared", "remote"])
@pytest.mark.parametrize("size", [1, 2, 4])
def test_every_part_once(size: int, hosts: Any) -> None:
    blocks = (7, 1, 0, 5)

    def work(comm: Communicator) -> list[list[tuple[int, int]]]:
        scheduler, trained = DynamicScheduler(comm, Recorder()), []
        for steps in blocks:
            parts: list[tuple[int, int]] = []
            trained.append(parts)
            # `append` returns None: nobody is asked to stop.
            result = scheduler.run(steps, lambda step, part, to=parts: to.append((step, part)))
            assert result == (steps, False)
            assert parts == sorted(parts)
        scheduler.close()
        return trained

    every = run(size, work, hosts)
    for number, steps in enumerate(blocks):
        trained = sorted(chain(*(blocks[number] for blocks in every)))
        assert trained == [(step, part) for step in range(steps) for part in range(size)]


@pytest.mark.parametrize("hosts", HOSTS, ids=["shared", "remote"])
@pytest.mark.parametrize("size", [1, 3])
def test_a_stop_request_ends_after_a_whole_step(size: int, hosts: Any) -> None:
    stopped = threading.Event()

    def work(comm: Communicator) -> Any:
        scheduler, trained = DynamicScheduler(comm, Recorder()), []
        stop = scheduler._counter.stop

        def stop_and_tell(multiple: int) -> None:
            stop(multiple)
            stopped.set()

        def train(step: int, part: int) -> bool:
            trained.append((step, part))
            # Otherwise one thread might train everything before another one runs.
            assert step <= 4 or stopped.wait(WAIT_SECONDS)
            return (step, part) == (4, size // 2)

        scheduler._counter.stop = stop_and_tell  # type: ignore[method-assign]
        steps, was_stopped = scheduler.run(100, train)
        assert was_stopped
        assert scheduler.run(100, train) == (0, True)
        scheduler.close()
        return steps, trained

    every = run(size, work, hosts)
    (steps,) = {steps for steps, _ in every}
    trained = sorted(chain(*(trained for _, trained in every)))
    assert trained == [(step, part) for step in range(steps) for part in range(size)]
    # Meanwhile each of the others may have started one more part, and requested another.
    assert 5 <= steps <= 5 + 2 * size


def test_a_slow_worker_trains_on_fewer_parts_and_delays_nobody(wait_until: Any) -> None:
    trained, slow_began = [0, 0, 0], threading.Event()

    def work(comm: Communicator) -> float:
        # The clock shows the number of finished parts.
        recorder = Recorder(HostClock(lambda: sum(trained)))
        scheduler = DynamicScheduler(comm, recorder)

        def train(step: int, part: int) -> bool:
            if comm.rank == 1:
                slow_began.set()
                wait_until(lambda: sum(trained) == 59, "all other parts")
            assert slow_began.wait(WAIT_SECONDS)
            trained[comm.rank] += 1
            return False

        assert scheduler.run(20, train) == (20, False)
        scheduler.close()
        return recorder.seconds["sync"]

    waited = run(3, work)
    assert (trained[1], sum(trained)) == (1, 60)
    assert waited[1] == 0


def test_how_many_parts_a_slow_worker_leaves_to_others(wait_until: Any) -> None:
    trained, spared = [0, 0], []

    def work(comm: Communicator) -> None:
        scheduler = DynamicScheduler(comm, Recorder())
        prefetch = scheduler._counter.prefetch

        def spy(limit: int, spare: int) -> None:
            if comm.rank == 1:
                spared.append(spare)
            prefetch(limit, spare)

        def train(step: int, part: int) -> bool:
            # Worker 0 trains on ten parts while worker 1 trains on one.
            if comm.rank == 0 and trained[0] - 10 * trained[1] == 10:
                wait_until(lambda: trained[0] < 10 * trained[1] + 10, "a part of worker 1")
            if comm.rank == 1:
                wait_until(
                    lambda: trained[0] >= 10 * trained[1] + 10 or sum(trained) >= 79, "10 parts"
                )
            trained[comm.rank] += 1
            return False

        scheduler._counter.prefetch = spy  # type: ignore[method-assign]
        assert scheduler.run(40, train) == (40, False)
        scheduler.close()

    run(2, work, ("a", "b"))
    assert sum(trained) == 80
    assert len(spared) == trained[1] - 1
    # It needs a few parts to know its speed.
    assert all(8 <= spare <= 22 for spare in spared[3:]), spared


def test_nobody_continues_before_worker_0_has_read_the_counter() -> None:
    def work(comm: Communicator) -> None:
        scheduler = DynamicScheduler(comm, Recorder())
        read = scheduler._counter.read

        def late() -> tuple[int, bool]:
            time.sleep(0.05)
            return read()

        scheduler._counter.read = late  # type: ignore[method-assign]
        for _ in range(3):
            assert scheduler.run(3, lambda step, part: False) == (3, False)

    run(3, work)


def test_synchronous_workers_train_on_their_own_parts() -> None:
    def work(comm: Communicator) -> None:
        scheduler, trained = BatchScheduler(comm), []

        def train(step: int, part: int) -> bool:
            trained.append((step, part))
            return step == 3

        assert scheduler.run(2, train) == (2, False)
        assert scheduler.run(9, train) == (4, True)
        assert trained == [(step, comm.rank) for step in (0, 1, 0, 1, 2, 3)]

    run(2, work)


@pytest.mark.parametrize("count", [0, 1, 7, 1001])
@pytest.mark.parametrize("shares", [[1.0], [0.1, 0.9], [1 / 3] * 3, [0.05, 0.6, 0.2, 0.15]])
def test_slices_by_share_cover_everything_once(count: int, shares: list[float]) -> None:
    slices = [shared_slice(count, rank=rank, shares=shares) for rank in range(len(shares))]
    assert (slices[0].start, slices[-1].stop) == (0, count)
    assert all(a.stop == b.start for a, b in pairwise(slices))
    for part, share in zip(slices, shares, strict=True):
        assert abs(part.stop - part.start - share * count) <= 1


def test_new_shares() -> None:
    assert new_shares([0.5, 0.5], [300.0, 100.0]) == [0.625, 0.375]
    assert new_shares([0.5, 0.5], [0.0, 0.0]) == [0.5, 0.5]
    assert new_shares([0.5, 0.5], [0.0, 100.0]) == [0.5, 0.5]
    shares = [0.5, 0.5]
    for _ in range(20):
        shares = new_shares(shares, [1000.0, 1.0])
    assert 0.115 < shares[1] < 0.13


def test_all_workers_compute_the_same_shares() -> None:
    def work(comm: Any) -> list[float]:
        balance = Balance(comm)
        for _ in range(scheduler_module._MEASURE_EVERY * 6):
            balance.add(8, 0.1 * (1 + comm.rank))
        return balance.shares

    results = run(3, work)
    assert results == [results[0]] * 3
    assert results[0] == pytest.approx([6 / 11, 3 / 11, 2 / 11], abs=0.01)


def test_a_slow_worker_gets_smaller_batches_and_the_weights_are_the_same(
    train: Any, relative_difference: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler_module, "_MEASURE_EVERY", 3)
    sizes: dict[int, list[int]] = {0: [], 1: []}
    forward = TorchTask._forward_backward
    # Each worker has a clock of its own, on which worker 1 needs four times as long for a sample.
    clock = threading.local()

    def slow(self: TorchTask, batch: Any) -> float:
        sizes[self.comm.rank].append(len(batch.inputs))
        clock.now = getattr(clock, "now", 0.0) + len(batch.inputs) * (1 + 3 * self.comm.rank)
        return forward(self, batch)

    settings = {"train.epochs": 1, "train.batch_size": 32, "train.precision": "fp64"}
    alone = train(1, settings | {"train.batch_size": 64}, folder="alone")
    monkeypatch.setattr(TorchTask, "_forward_backward", slow)
    monkeypatch.setattr(phases, "HostClock", lambda: HostClock(lambda: getattr(clock, "now", 0.0)))
    # Loaders must have room for batches of any size.
    balanced = settings | {"train.balance": True, "loading.loaders": 1}
    result = train(2, balanced, folder="balanced")
    assert result.trainer.task.sampler.max_samples == 64
    assert result.summary["samples"] == alone.summary["samples"]
    assert sizes[0][0] == sizes[1][0] == 32
    assert (sizes[0][-2], sizes[1][-2]) == (51, 13)
    assert all(a + b == 64 for a, b in zip(sizes[0][:5], sizes[1][:5], strict=True))
    tensors = [r.trainer.task.replica.named_tensors() for r in (alone, result)]
    assert relative_difference(*tensors) < 1e-9


def test_shares_give_the_weights_of_one_worker(train: Any, relative_difference: Any) -> None:
    settings = {"train.epochs": 1, "train.batch_size": 64, "train.precision": "fp64"}
    alone = train(1, settings | {"train.batch_size": 128}, folder="alone")
    result = train(2, settings | {"train.shares": "1,2"}, folder="shares")
    sampler = result.trainer.task.sampler
    assert [len(sampler.indices(0, 0, part)) for part in range(2)] == [43, 85]
    assert sampler.max_samples == 85
    assert "batches of 43 + 85 samples" in sampler.warnings()[0]
    tensors = [r.trainer.task.replica.named_tensors() for r in (alone, result)]
    assert relative_difference(*tensors) < 1e-9
