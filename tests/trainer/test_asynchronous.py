"""With asynchronous rules, each sample is used once per epoch, on any worker."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from itertools import chain
from typing import Any

import pytest
from limits import WAIT_SECONDS

from arignote.data.sharding import worker_batch
from arignote.trainer import scheduler
from arignote.trainer.torch_task import TorchTask

SMALL = {
    "run.model": "digits-mlp",
    # 203 is no multiple of any batch size here; the last global batch has 11 samples.
    "run.data": "synthetic:1x8x8,10,train=203,validation=37",
    "train.epochs": 2,
    "schedule.name": "cosine",
    "schedule.warmup_epochs": 1.0,
    "schedule.scaling": "linear",
}
RULES = ("easgd:period=2", "asgd")


@dataclass(frozen=True)
class Part:
    """One batch that a worker has trained on."""

    worker: int
    epoch: int
    consumed: int
    number: int
    indices: tuple[int, ...]
    rate: float


@pytest.fixture
def parts(monkeypatch: pytest.MonkeyPatch) -> list[Part]:
    """All parts that any worker of any run of the test trains on."""
    trained: list[Part] = []
    drawn: dict[int, list[Any]] = {}
    train = TorchTask.train

    def draw(*arguments: Any, **named: Any) -> Any:
        indices = worker_batch(*arguments, **named)
        drawn.setdefault(threading.get_ident(), []).append(indices)
        return indices

    def spy(self: Any, epoch: int, consumed: int, part: int, *arguments: Any) -> Any:
        drawn[threading.get_ident()] = []
        step_input = train(self, epoch, consumed, part, *arguments)
        indices = tuple(drawn[threading.get_ident()][0].tolist())
        assert step_input.samples == len(indices)
        trained.append(
            Part(self.comm.rank, epoch, consumed, part, indices, self.replica.learning_rate)
        )
        return step_input

    monkeypatch.setattr(scheduler, "worker_batch", draw)
    monkeypatch.setattr(TorchTask, "train", spy)
    return trained


def samples(parts: list[Part], epoch: int) -> list[int]:
    """The samples that were trained on in an epoch, sorted."""
    return sorted(chain(*(part.indices for part in parts if part.epoch == epoch)))


@pytest.mark.parametrize(
    ("workers", "rule", "hosts"),
    [
        (1, "asgd", ()),
        (3, "asgd", ()),
        (3, "easgd:period=2", ("a", "b", "b")),
        (4, "easgd:period=2", ()),
    ],
)
def test_every_sample_once_at_the_learning_rate_of_its_step(
    train: Any, parts: list[Part], workers: int, rule: str, hosts: Any
) -> None:
    settings = SMALL | {"train.batch_size": 48 // workers}
    train(workers, settings, folder="bsp")
    rates = {(part.epoch, part.consumed): part.rate for part in parts}
    places = sorted((part.epoch, part.consumed, part.number, part.indices) for part in parts)
    parts.clear()
    run = train(workers, settings | {"run.rule": rule}, folder="run", hosts=hosts)
    assert samples(parts, 0) == samples(parts, 1) == list(range(203))
    assert all(part.rate == rates[part.epoch, part.consumed] for part in parts)
    assert len(set(rates.values())) > 5
    # The same parts as with a synchronous rule.
    assert places == sorted((p.epoch, p.consumed, p.number, p.indices) for p in parts)
    summary = run.summary
    assert (summary["status"], summary["steps"], summary["samples"]) == ("finished", 10, 406)
    own = [sum(part.worker == worker for part in parts) for worker in range(workers)]
    assert summary["worker_steps"] == own
    assert sum(own) == 10 * workers
    period = 2 if rule.startswith("easgd") else 1
    if workers > 1:
        way = "messages to worker 0 in fp32" if hosts else "a parameter server in shared memory"
        assert summary["exchange"] == way
        assert summary["exchanges"] == sum(steps // period for steps in own)
        assert 0 <= summary["notes"]["staleness"]["mean"] <= summary["notes"]["staleness"]["max"]
    else:
        assert summary["exchanges"] == 0
    events = [e for e in run.events if e["event"] == "validation"]
    assert [e["samples"] for e in events] == [37, 37]


@pytest.mark.parametrize("rule", RULES)
def test_one_worker_is_plain_sgd(train: Any, rule: str) -> None:
    plain = train(1, SMALL, folder="plain")
    alone = train(1, SMALL | {"run.rule": rule}, folder="alone")
    assert alone.sha == plain.sha
    assert alone.summary["metrics"] == plain.summary["metrics"]
    stopped = train(1, SMALL | {"run.rule": rule}, folder="stopped", stop_at=3)
    assert stopped.summary["steps"] == 3
    resumed = train(1, SMALL | {"run.rule": rule}, folder="stopped", resume=True)
    assert resumed.sha == plain.sha
    (event,) = [e for e in alone.events if e["event"] == "warning"]
    assert "plain SGD when there is only one worker" in event["message"]


@pytest.mark.parametrize(
    ("rule", "resumed_by", "hosts"),
    [("asgd", 2, ()), ("easgd:period=2", 3, ("a", "b", "b")), ("easgd:period=2", 1, ())],
)
def test_stopped_in_the_middle_of_an_epoch_and_resumed(
    train: Any, parts: list[Part], rule: str, resumed_by: int, hosts: Any
) -> None:
    settings = SMALL | {"train.batch_size": 8, "run.rule": rule, "schedule.scaling": "none"}
    stopped = train(3, settings, stop_at=2, hosts=hosts)
    assert stopped.summary["status"] == "stopped"
    steps = stopped.summary["steps"]
    # Whole steps, of 24 samples each.
    assert len(parts) == 3 * steps
    assert samples(parts, 0) == sorted(set(samples(parts, 0)))
    assert len(samples(parts, 0)) == min(24 * steps, 203)
    resumed = train(resumed_by, settings, resume=True, hosts=hosts[:resumed_by])
    assert resumed.summary["status"] == "finished"
    assert resumed.summary["samples"] == 406
    assert samples(parts, 0) == samples(parts, 1) == list(range(203))
    assert resumed.summary["metrics"]


@pytest.mark.parametrize("rule", RULES)
def test_more_workers_continue_with_the_weights_of_one(train: Any, rule: str) -> None:
    settings = SMALL | {"run.rule": rule, "train.epochs": 1}
    one = train(1, settings)
    # The epoch is over: only the parameter server's weights are validated and saved.
    assert train(3, settings, resume=True).sha == one.sha


def test_step_limits_and_checkpoints_with_asynchronous_rules(train: Any, parts: list[Part]) -> None:
    settings = SMALL | {
        "run.rule": "asgd",
        "train.batch_size": 16,
        "train.steps": 8,
        "checkpoint.every_steps": 3,
    }
    run = train(3, settings)
    assert run.summary["steps"] == 8
    assert len(parts) == 24
    # Step 5 is the last of the first epoch.
    saved = [e["step"] for e in run.events if e["event"] == "checkpoint"]
    assert saved == [3, 5, 6, 8]
    assert samples(parts, 0) == list(range(203))
    assert len(samples(parts, 1)) == len(set(samples(parts, 1))) == 144
    more = train(2, settings | {"train.steps": 0}, resume=True)
    assert more.summary["status"] == "finished"
    assert samples(parts, 1) == list(range(203))


def test_a_slow_worker_trains_on_fewer_batches(
    train: Any, wait_until: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    forward, take = TorchTask._forward_backward, scheduler.DynamicScheduler._take
    finished_blocks, slow_began = [0, 0, 0], threading.Event()

    def counted(self: Any, *arguments: Any) -> int | None:
        number = take(self, *arguments)
        finished_blocks[self._comm.rank] += number is None
        return number

    def slow(self: Any, batch: Any) -> float:
        if self.comm.rank == 1:
            # A batch of this worker lasts until the others have run out of parts.
            slow_began.set()
            wait_until(lambda: min(finished_blocks[::2]) > finished_blocks[1], "the others")
        assert slow_began.wait(WAIT_SECONDS)
        return forward(self, batch)

    monkeypatch.setattr(scheduler.DynamicScheduler, "_take", counted)
    monkeypatch.setattr(TorchTask, "_forward_backward", slow)
    settings = SMALL | {"run.rule": "asgd", "train.batch_size": 4, "train.epochs": 1}
    steps = train(3, settings).summary["worker_steps"]
    assert sum(steps) == 51
    assert 1 <= steps[1] <= finished_blocks[1] < 17


@pytest.mark.parametrize(("before", "after", "workers"), [("bsp", "easgd", 3), ("asgd", "bsp", 2)])
def test_resume_with_another_rule(train: Any, before: str, after: str, workers: int) -> None:
    settings = SMALL | {"train.batch_size": 16}
    train(2, settings | {"run.rule": before}, stop_at=2)
    resumed = train(workers, settings | {"run.rule": after}, resume=True)
    assert resumed.summary["status"] == "finished"
    assert resumed.summary["samples"] == 406


def test_gossip_draws_from_the_seed_of_the_run(train: Any) -> None:
    draws = []
    for seed in (0, 1):
        settings = SMALL | {"run.rule": "gosgd", "run.seed": seed, "train.steps": 1}
        drawn = train(2, settings, folder=str(seed)).trainer.rule._random
        draws.append(drawn.random())
    assert draws[0] != draws[1]
