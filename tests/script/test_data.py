"""Batches shared out among workers: the steps of one process, every sample once."""

from __future__ import annotations

import time
from contextlib import nullcontext
from itertools import chain, cycle, islice, pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from PIL import Image
from thread_communicator import run_threads, thread_comms
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    TensorDataset,
    random_split,
)

from arignote.base.errors import UserError
from arignote.base.seeds import load_random_state, random_state
from arignote.comm.base import Communicator
from arignote.comm.counter import open_counter
from arignote.comm.serial import SerialCommunicator
from arignote.script.data import ShardedLoader
from arignote.script.same_data import fingerprint, samples_in
from arignote.script.sampler import ShardedBatchSampler
from arignote.session.batches import BatchInfo, Loops, batch_info


def run(size: int, work: Any, hosts: Any = ()) -> list[Any]:
    if size == 1:
        return [work(SerialCommunicator())]
    return run_threads(thread_comms(size, hosts=hosts), work)


def drawn(samples: int, batch_size: int, drop_last: bool = False) -> list[list[int]]:
    return list(BatchSampler(range(samples), batch_size, drop_last))


def sampler_for(
    comm: Communicator, batches: Any, *, on_demand: bool = False, drop_last: bool = False
) -> Any:
    counter = open_counter(comm) if on_demand else None
    return ShardedBatchSampler(batches, comm, counter, drop_last=drop_last)


@pytest.mark.parametrize(("samples", "batch_size"), [(203, 8), (24, 8), (25, 8), (4, 1), (5, 100)])
@pytest.mark.parametrize("size", [1, 2, 3, 4])
def test_each_step_is_that_of_one_process(size: int, samples: int, batch_size: int) -> None:
    batches = drawn(samples, batch_size)

    def work(comm: Communicator) -> tuple[list[Any], list[BatchInfo], int]:
        own = sampler_for(comm, batches)
        return list(own), own.ahead, len(own)

    results = run(size, work)
    whole = drawn(samples, batch_size * size)
    assert [length for *_, length in results] == [len(whole)] * size
    for step, together in enumerate(whole):
        parts = [(own[step], infos[step]) for own, infos, _ in results]
        assert sorted(chain(*(own for own, info in parts if info.samples))) == together
        shares = [1.0 if info.share is None else info.share for _, info in parts]
        assert sum(shares) == pytest.approx(size)
        for (_, info), share in zip(parts, shares, strict=True):
            assert share == pytest.approx(info.samples * size / len(together))


@pytest.mark.parametrize("hosts", [(), ("a", "b", "b")])
def test_on_demand_each_batch_is_taken_once(hosts: Any) -> None:
    batches = drawn(50, 4)

    def work(comm: Communicator) -> list[list[Any]]:
        own = sampler_for(comm, batches, on_demand=True)
        next(iter(own))  # The epoch after one that a loop left early is complete.
        epochs = []
        for _ in range(3):
            epochs.append([])
            for batch in own:
                epochs[-1].append(batch)
                time.sleep(0.002 * comm.rank)
        return epochs

    for epoch in zip(*run(3, work, hosts), strict=True):
        assert sorted(chain(*epoch)) == batches


def test_whole_steps_only() -> None:
    batches = drawn(50, 4, drop_last=True)
    results = run(5, lambda comm: list(sampler_for(comm, batches, drop_last=True)))
    assert [len(own) for own in results] == [2] * 5
    assert sorted(chain(*results)) == batches[:10]


def test_an_endless_sampler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("arignote.script.sampler._CHUNK", 3)

    def endless() -> Any:
        number = 0
        while True:
            yield [number]
            number += 1

    def work(comm: Communicator) -> list[Any]:
        own = iter(sampler_for(comm, endless()))
        return [next(own)[0] for _ in range(8)]

    assert run(2, work) == [[0, 2, 4, 6, 8, 10, 12, 14], [1, 3, 5, 7, 9, 11, 13, 15]]


def test_shares() -> None:
    assert batch_info([4, 4, 4], 1) == BatchInfo(4, None)
    assert batch_info([4, 2, 0], 0) == BatchInfo(4, 2.0)
    assert batch_info([4, 2, 0], 2) == BatchInfo(0, 0.0)


def sharded(loader: Any, comm: Communicator | None = None, loops: Any = None) -> ShardedLoader:
    return ShardedLoader(
        loader,
        comm or SerialCommunicator(),
        loops or Loops(),
        training=lambda: True,
        stopping=lambda: False,
        counter=None,
    )


def test_it_looks_like_the_loader() -> None:
    loader = DataLoader(TensorDataset(torch.arange(10)), batch_size=4, shuffle=True)
    own = sharded(loader)
    assert (len(own), own.batch_size, len(own.dataset)) == (3, 4, 10)
    torch.manual_seed(3)
    plain = [batch.tolist() for epoch in range(2) for (batch,) in loader]
    torch.manual_seed(3)
    assert [batch.tolist() for epoch in range(2) for (batch,) in own] == plain


def test_what_a_batch_weighs() -> None:
    loops = Loops()
    loader = sharded(DataLoader(TensorDataset(torch.arange(10)), batch_size=4), loops=loops)
    assert [loops.batch for _ in loader] == [BatchInfo(4), BatchInfo(4), BatchInfo(2)]
    assert loops.batch == BatchInfo()


def epoch(loader: Any, comm: Communicator, *, trains: bool = True) -> list[tuple[float, Any]]:
    """The samples and the contents of this worker's batches."""
    loops, found = Loops(), []
    own = sharded(loader, comm, loops)
    for batch in own:
        if trains:
            loops.train(comm.size)
        found.append((own.samples, batch.tolist() if torch.is_tensor(batch) else batch))
    return found


@pytest.mark.parametrize("length", [2, 6])
def test_a_batch_is_repeated_only_in_a_loop_that_trains(length: int) -> None:
    loader = DataLoader(range(length), 2)
    for trains in (True, False):
        first, second = run(2, lambda comm, t=trains: epoch(loader, comm, trains=t))
        assert first[-1] == (2, [length - 2, length - 1])
        assert second[length // 4 :] == ([(0, first[-1][1])] if trains else [])


def test_a_validation_within_a_step_does_not_replace_its_batch() -> None:
    loops = Loops()
    for _ in sharded(DataLoader(range(3), 3), loops=loops):
        with torch.no_grad():
            kept = iter(sharded(DataLoader(range(9), 2), loops=loops))
            next(kept)
            assert loops.batch.samples == 2
        assert loops.train(1).batch.samples == 3


def test_two_loaders_that_weigh_differently_are_refused() -> None:
    def work(comm: Communicator) -> None:
        loops = Loops()
        both = [sharded(DataLoader(range(length), 2), comm, loops) for length in (8, 7)]
        for _ in zip(*both, strict=True):
            loops.train(2, weighs=True)

    with pytest.raises(UserError, match=r"two sharded data loaders .*\[2, 2\] and \[2, 1\]"):
        run(2, work)


@pytest.mark.parametrize("wrap", [lambda data: DataLoader(data, 2), lambda data: [*data.split(2)]])
def test_data_that_differs_between_workers(wrap: Any, caplog: pytest.LogCaptureFixture) -> None:
    values = torch.arange(1, 12)
    found = run(2, lambda comm: epoch(wrap(values[comm.rank :: 2]), comm))
    assert sorted(v for own in found for _, batch in own for v in batch) == values.tolist()
    assert [samples for samples, _ in found[1]] == [2, 2, 1]
    assert caplog.text.count("assumes that it is already sharded") == 1
    with pytest.raises(UserError, match="ordered or split the data differently"):
        run(2, lambda comm: epoch(wrap(values.roll(3 * comm.rank)), comm))


def test_augmentation_by_a_generator_of_the_data_set_is_no_difference() -> None:
    class Noisy:
        def __init__(self, seed: int) -> None:
            self.random = torch.Generator().manual_seed(seed)

        def __len__(self) -> int:
            return 8

        def __getitem__(self, index: int) -> torch.Tensor:
            return index + torch.rand((), generator=self.random) / 2

    found = run(2, lambda comm: epoch(DataLoader(Noisy(comm.rank), 2), comm))
    assert sorted(int(v) for own in found for _, batch in own for v in batch) == [*range(8)]


def test_a_sampler_that_is_divided_by_rank_is_refused() -> None:
    def work(comm: Communicator) -> Any:
        return epoch(DataLoader(range(90), 2, sampler=range(comm.rank, 80, 2)), comm)

    with pytest.raises(UserError, match="sampler already shards the data"):
        run(2, work)


class Started(DataLoader):
    """It makes its iterator in advance, as loaders do that keep their processes."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.iterator = super().__iter__()

    def __iter__(self) -> Any:
        yield from self.iterator


class Skipping(DataLoader):
    def __iter__(self) -> Any:
        return islice(super().__iter__(), 1, None)


class Echoing(DataLoader):
    def __iter__(self) -> Any:
        return (batch for batch in super().__iter__() for _ in range(2))


def test_subclasses_of_the_loader() -> None:
    found = run(2, lambda comm: epoch(Started(range(7), 2), comm))
    assert found == [[(2, [0, 1]), (2, [4, 5])], [(2, [2, 3]), (1, [6])]]
    for kind, word in ((Skipping, "fewer"), (Echoing, "more")):
        with pytest.raises(UserError, match=f"yields {word} batches than its sampler produces"):
            list(sharded(kind(range(7), 2)))


def test_a_stream_that_is_left_early_goes_on_in_step() -> None:
    def work(comm: Communicator) -> list[int]:
        own = sharded(iter(torch.arange(1, 100)[:, None]), comm)
        return [int(batch) for _ in range(2) for batch in islice(own, 2)]

    assert run(2, work) == [[1, 3, 5, 7], [2, 4, 6, 8]]


def test_a_stream_may_reuse_its_memory() -> None:
    def stream() -> Any:
        memory = torch.zeros(1)
        return ({"x": memory.fill_(value)} for value in range(1, 5))

    found = run(2, lambda comm: [float(batch["x"]) for batch in sharded(stream(), comm)])
    assert found == [[1, 3], [2, 4]]


def look_ahead(batches: Any) -> Any:
    return (batch for batch, _ in pairwise(chain(batches, [None])))


@pytest.mark.parametrize(
    ("take", "is_refused"),
    [
        (look_ahead, True),
        (list, True),
        (lambda batches: islice(batches, 1, None, 2), True),
        (lambda batches: (b for number, b in enumerate(batches) if number != 2), False),
    ],
)
def test_uneven_batches_must_be_finished_one_by_one(take: Any, is_refused: bool) -> None:
    def work(comm: Communicator, samples: int) -> None:
        loops = Loops()
        for _ in take(sharded(DataLoader(range(samples), 2), comm, loops)):
            loops.train(2, weighs=True)

    run(2, lambda comm: work(comm, 16))
    message = "fetches more batches before it calls backward"
    with pytest.raises(UserError, match=message) if is_refused else nullcontext():
        run(2, lambda comm: work(comm, 15))


def test_a_cycle_of_uneven_batches_is_refused() -> None:
    def work(comm: Communicator, samples: int) -> None:
        loops = Loops()
        for _ in islice(cycle(sharded(DataLoader(range(samples), 2), comm, loops)), 5):
            loops.train(2, weighs=True)

    run(2, lambda comm: work(comm, 8))
    with pytest.raises(UserError, match="cycle would replay the unevenly sized last batches"):
        run(2, lambda comm: work(comm, 7))


@pytest.mark.parametrize(
    "sample",
    [
        lambda n: (f"text {n}", torch.tensor(1)),
        lambda n: SimpleNamespace(x=torch.tensor(n)),
        lambda n: Image.new("L", (2, 2), n),
    ],
)
def test_samples_of_many_kinds_are_told_apart(sample: Any) -> None:
    assert fingerprint(sample(1)) == fingerprint(sample(1)) != fingerprint(sample(2))


def test_streams_that_differ_are_refused() -> None:
    with pytest.raises(UserError, match="different batches from the data stream at step 1"):
        run(2, lambda comm: epoch(iter(torch.arange(8)[comm.rank :: 2, None]), comm))


def test_a_worker_whose_own_data_is_empty_is_named() -> None:
    with pytest.raises(UserError, match="worker 1 did not receive any batches"):
        run(2, lambda comm: epoch([torch.ones(2)] * (1 - comm.rank), comm))


def test_what_is_shared_out_already() -> None:
    data = TensorDataset(torch.arange(10))
    loader = DataLoader(data, sampler=DistributedSampler(data, num_replicas=2, rank=0))
    with pytest.raises(UserError, match="DistributedSampler already shards the data"):
        sharded(loader)
    with pytest.raises(UserError, match="already sharded"):
        sharded(sharded(DataLoader(data)))
    with pytest.raises(UserError, match=r"shard: expected a DataLoader .* but got int"):
        sharded(3)


def test_workers_must_split_the_data_alike() -> None:
    def work(comm: Communicator, seed: int) -> int:
        random = torch.Generator().manual_seed(seed)
        train, _ = random_split(TensorDataset(torch.arange(10)), [8, 2], random)
        return len(sharded(DataLoader(train, batch_size=2), comm=comm))

    assert run(2, lambda comm: work(comm, 0)) == [2, 2]
    with pytest.raises(UserError, match=r"split the data differently\. Call torch"):
        run(2, lambda comm: work(comm, comm.rank))


def test_samples_in_a_batch() -> None:
    rows = torch.zeros(5, 2)
    for batch in (rows, [rows, rows], {"names": ["a"] * 5, "x": rows}, (["a"], {"x": [rows]})):
        assert samples_in(batch) == 5
    for untold in (["a", 3], [rows, rows[:3]], [rows] * 4):
        assert samples_in(untold) == 0


def own(seed=1):
    return torch.Generator().manual_seed(seed)


SHUFFLED = {
    "global": lambda data: DataLoader(data, 4, shuffle=True),
    "loader": lambda data: DataLoader(data, 4, shuffle=True, generator=own()),
    "sampler": lambda data: DataLoader(data, 4, sampler=RandomSampler(data, generator=own())),
    "batches": lambda data: DataLoader(
        data, batch_sampler=BatchSampler(RandomSampler(data, generator=own()), 4, False)
    ),
    "persistent": lambda data: DataLoader(
        data, 4, shuffle=True, num_workers=1, persistent_workers=True
    ),
    "both": lambda data: DataLoader(
        data, 4, shuffle=True, num_workers=1, persistent_workers=True, generator=own()
    ),
}


def rest_of_three_epochs(build, stop_at=None, saved=None):
    """Return the batches and a random number after each, or the state after `stop_at` of them."""
    torch.manual_seed(0)
    loader, seen, first = sharded(build(range(12))), [], 0
    if saved is not None:
        first, seen, state, random = saved
        loader.load_state_dict(state)
        load_random_state(random)
    for number in range(first, 3):
        if stop_at == (number, 0):
            return number, seen, loader.state_dict(), random_state()
        for step, batch in enumerate(loader, 1):
            seen.append((batch.tolist(), torch.rand(()).item()))
            if stop_at == (number, step):
                return number, seen, loader.state_dict(), random_state()
    return seen


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("kind", SHUFFLED)
def test_a_resume_within_or_between_epochs_keeps_the_order(kind, caplog):
    straight = rest_of_three_epochs(SHUFFLED[kind])
    for stop_at in [(0, 0), (1, 0), (1, 2), (1, 3)]:
        saved = rest_of_three_epochs(SHUFFLED[kind], stop_at)
        assert rest_of_three_epochs(SHUFFLED[kind], saved=saved) == straight, stop_at
    assert not caplog.text


def test_a_sampler_with_a_state_of_its_own_is_noticed(caplog):
    class Rotates(list):
        def __iter__(self):
            self.extend([self.pop(0) for _ in range(5)])
            return super().__iter__()

    def build(data):
        return DataLoader(data, 4, sampler=Rotates(data))

    rest_of_three_epochs(build, saved=rest_of_three_epochs(build, (1, 1)))
    assert "produced a different order after resuming" in caplog.text


def test_a_loader_that_has_not_run_since_a_resume_saves_the_present_generator():
    shared = own()
    loader = sharded(DataLoader(range(4), generator=shared, num_workers=1, persistent_workers=True))
    loader.load_state_dict(loader.state_dict() | {"has_begun": True})
    torch.rand(1, generator=shared)
    state = loader.state_dict()
    assert state["has_begun"]
    assert torch.equal(state["own"][0], shared.get_state())


def test_a_sampler_may_yield_pairs_of_indices():
    loader = sharded(DataLoader(torch.arange(9), 2, sampler=torch.arange(8).view(4, 2)))
    assert [batch.tolist() for batch in loader] == torch.arange(8).view(2, 2, 2).tolist()
