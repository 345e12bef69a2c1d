"""The copies of a run's state in memory: which one is used, and what holds after a restart."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.engine import memory
from arignote.engine.checkpoints import CheckpointStore
from arignote.engine.memory import MemoryStore, State
from arignote.engine.state_files import save_state
from arignote.replica.torch_replica import TorchReplica
from arignote.trainer.saving import Saver

SMALL = {
    "run.model": "digits-mlp",
    "run.data": "synthetic:1x8x8,10,train=203,validation=37",
    "train.batch_size": 8,
    "train.epochs": 3,
}


@pytest.fixture(autouse=True)
def files(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The files that a fork server holds for three workers; copies are made at steps 1 and 11."""
    monkeypatch.setattr(memory, "_files", {})
    monkeypatch.setattr(memory, "_run", "")
    # Step 14 is the last one in some tests. Its state is final: bsp:delay=1 has nothing in flight.
    monkeypatch.setattr(memory, "_SHARE", 1e-9)
    for rank in range(3):
        memory.reserve("", rank)
    yield memory._files
    for file in chain(*memory._files.values()):
        os.close(file)


def resumed(run: Any) -> list[str]:
    """From what a run went on."""
    return [event["checkpoint"] for event in run.events if event["event"] == "resume"]


def test_states_of_two_attempts_are_not_mixed(files: Any, tmp_path: Path) -> None:
    def write(rank: int, turn: int, step: int, text: str) -> None:
        save_state(memory._path(files[rank][turn]), [step, *State(text, {"workers": 2}, text), {}])

    def find(workers: int = 2) -> list[Any]:
        def work(comm: Any) -> Any:
            store = CheckpointStore(tmp_path, comm, keep_last=1)
            found = MemoryStore(store, replaceable=True, recover=True).found
            return found and [found.weights, found.own_part]

        return run_threads(thread_comms(workers), work)

    for rank in range(2):
        write(rank, 0, 5, "first")
    # Worker 1 dies before it writes the next state, and in the second attempt worker 0.
    write(0, 1, 9, "first, later")
    assert find() == [["first", "first"]] * 2
    write(1, 1, 9, "second, later")
    assert find() == [["first", "first"]] * 2
    # They are no use to one worker that is left of two.
    assert find(1) == [None]


def test_a_run_never_finds_the_states_of_another(files: Any) -> None:
    save_state(memory._path(files[1][0]), [5, *State("earlier", {"workers": 3}, "earlier"), {}])
    assert memory.reserve("", 1) == ()
    assert len(memory.reserve("another run", 1)) == 2
    assert list(files) == [1]
    assert [memory._path(file).stat().st_size for file in files[1]] == [0, 0]


def test_with_too_little_memory_for_copies_a_run_goes_on_from_its_newest_checkpoint(
    train: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # The first copies of both workers fit, and no others.
    free = chain([10**12] * 2, repeat(1000))
    monkeypatch.setattr(memory, "free_memory_bytes", lambda: next(free))
    train(2, SMALL | {"train.steps": 14})
    assert re.search(
        r"snapshots have been disabled \(a snapshot needs .* MB on .* free\)", caplog.text
    )
    again = train(2, SMALL, resume=True, recover=True)
    assert resumed(again) == ["step-00000014"]


@pytest.mark.parametrize(
    ("hosts", "weights", "own_part", "needed"),
    [
        ("aa", torch.zeros(500, 500), None, 1),
        # Like a tensor on a GPU, this one is first copied to dense host memory.
        ("aa", torch.zeros(500, 500).T, None, 2),
        ("aa", None, torch.zeros(500, 500), 2),
        # Each host writes its own part, and receives and writes that of the other.
        ("ab", None, torch.zeros(500, 500), 3),
    ],
)
def test_all_the_memory_of_a_copy_is_counted_before_any_is_taken(
    monkeypatch: Any, tmp_path: Path, hosts: str, weights: Any, own_part: Any, needed: int
) -> None:
    def work(comm: Any) -> str:
        store = CheckpointStore(tmp_path, comm, keep_last=1)
        copies = MemoryStore(store, replaceable=True, recover=False)
        return copies.save(1, State(weights, {}, own_part), 0.0)

    monkeypatch.setattr(memory, "free_memory_bytes", lambda: needed * 10**6)
    assert run_threads(thread_comms(2, hosts=list(hosts)), work) == ["", ""]
    monkeypatch.setattr(memory, "free_memory_bytes", lambda: needed * 10**6 - 1)
    monkeypatch.delattr(MemoryStore, "_exchange_own")
    for problem in run_threads(thread_comms(2, hosts=list(hosts)), work):
        assert problem.startswith(f"a snapshot needs {needed} MB on host a")


@pytest.mark.parametrize("rule", ["bsp", "bsp:delay=1", "local-sgd:period=4"])
def test_after_a_restart_synchronous_rules_give_the_same_bits(train: Any, rule: str) -> None:
    settings = SMALL | {"run.rule": rule}
    straight = train(3, settings, folder="straight")
    train(3, settings | {"train.steps": 14})
    again = train(3, settings, recover=True)
    assert resumed(again) == ["memory"]
    assert again.sha == straight.sha


def test_a_copy_with_a_flipped_bit_is_not_used(train: Any, files: Any) -> None:
    straight = train(2, SMALL, folder="straight")
    train(2, SMALL | {"train.steps": 14})
    file = max(files[0], key=lambda file: os.fstat(file).st_size)
    middle = os.fstat(file).st_size // 2
    os.pwrite(file, bytes([os.pread(file, 1, middle)[0] ^ 1]), middle)
    again = train(2, SMALL, recover=True)
    assert resumed(again) == []
    assert again.sha == straight.sha


def conserved(rule: Any, replica: Any) -> list[torch.Tensor]:
    """This worker's share of the sums over all workers and servers that only gradients change."""
    x = replica.parameters[0].clone()
    if rule.name == "gosgd":
        return [rule.weight * x, torch.tensor([rule.weight])]
    if rule.name == "asgd":
        x -= rule._pulled[0]
    if rule.name != "adpsgd" and rule.comm.rank == 0:
        x += rule._servers[0].read()
    return [x]


@pytest.mark.parametrize(
    ("rule", "hosts"),
    [
        *[(rule, ()) for rule in ("easgd:period=2", "gosgd:p=0.6", "adpsgd")],
        ("asgd:period=2,staleness=ignore", ()),
        ("easgd:period=2", ("a", "b", "b")),
    ],
)
def test_after_a_restart_asynchronous_rules_have_lost_no_update(
    train: Any, monkeypatch: pytest.MonkeyPatch, rule: str, hosts: Any
) -> None:
    resume, sums = Saver.resume, {"begin": [], "memory": []}

    def spy(self: Saver) -> Any:
        replica, position = self.task.replica, resume(self)
        if position is None:
            # No gradient changes them, so without this the replicas would stay equal.
            replica.parameters[0].add_(self.engine.rule.comm.rank)
        sums["begin" if position is None else "memory"].append(conserved(self.engine.rule, replica))
        # No worker may go on before all have looked.
        self.engine.rule.comm.synchronize("a test")
        return position

    monkeypatch.setattr(Saver, "resume", spy)
    monkeypatch.setattr(TorchReplica, "update", lambda self: None)
    settings = SMALL | {"run.rule": rule, "train.steps": 14}
    train(3, settings, hosts=hosts)
    train(3, settings, hosts=hosts, recover=True)
    begin, after = ([sum(each) for each in zip(*parts, strict=True)] for parts in sums.values())
    torch.testing.assert_close(after, begin)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [3, 2])
@pytest.mark.parametrize("rule", ["bsp", "gosgd:p=0.6"])
def test_a_lost_host_takes_nothing_with_it(train: Any, files: Any, rule: str, workers: int) -> None:
    settings = SMALL | {"run.rule": rule, "run.exchange": "asa:fp32"}
    straight = train(3, settings, folder="straight", hosts=("a", "b", "c"))
    ended = train(3, settings | {"train.steps": 14}, hosts=("a", "b", "c"))
    shutil.rmtree(ended.trainer.saver.store.folder)
    # Host b is gone, and its worker starts elsewhere, or not at all.
    for file in files[1]:
        os.truncate(file, 0)
    again = train(workers, settings, hosts=("a", "c", "c")[:workers], recover=True)
    (name,) = resumed(again)
    assert name.startswith("step-")
    assert again.summary["samples"] == straight.summary["samples"]
    if rule == "bsp" and workers == 3:
        assert again.sha == straight.sha
