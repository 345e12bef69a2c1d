"""Loaders that keep one endless iterator are sharded like plain ones."""

from __future__ import annotations

from itertools import product

import pytest
import torch
from thread_communicator import run_threads, thread_comms
from torch.utils.data import DataLoader

from arignote.comm.counter import open_counter
from arignote.comm.serial import SerialCommunicator
from arignote.script.data import ShardedLoader
from arignote.session.batches import Loops


class Repeat:
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        while True:
            yield from self.sampler


class SizedRepeat(Repeat):
    def __len__(self):
        return len(self.sampler)


class Endless(DataLoader):
    repeat = Repeat

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        object.__setattr__(self, "batch_sampler", self.repeat(self.batch_sampler))
        self.reset()

    def reset(self):
        self.iterator = super().__iter__()

    def __len__(self):
        return len(self.batch_sampler.sampler)

    def __iter__(self):
        for _ in range(len(self)):
            yield next(self.iterator)


class WithTorchsLength(Endless):
    repeat, __len__ = SizedRepeat, DataLoader.__len__


class WithGenerator(WithTorchsLength):
    def reset(self):
        self.iterator = (batch for batch in DataLoader.__iter__(self))


class Lazy(Endless):
    def reset(self):
        self.iterator = None

    def __iter__(self):
        if self.iterator is None:
            self.iterator = DataLoader.__iter__(self)
        return super().__iter__()


def sharded(loader, comm, counter=None):
    return ShardedLoader(
        loader, comm, Loops(), training=lambda: True, stopping=lambda: False, counter=counter
    )


def epochs(loader, count=3):
    return [[batch.tolist() for batch in loader] for _ in range(count)]


@pytest.mark.parametrize(
    ("kind", "drop_last"),
    [*product([Endless, WithTorchsLength, Lazy], [False, True]), (WithGenerator, False)],
)
@pytest.mark.parametrize(("workers", "samples"), [(2, 26), (3, 26), (3, 3)])
def test_the_epochs_are_those_of_a_plain_loader(kind, workers, samples, drop_last):
    def work(comm):
        plain, own = (
            sharded(one(range(samples), 2, drop_last=drop_last), comm) for one in (DataLoader, kind)
        )
        assert (len(own), epochs(own)) == (len(plain), epochs(plain))

    run_threads(thread_comms(workers), work)


@pytest.mark.parametrize("on_demand", [False, True])
def test_workers_that_shuffle_differently_see_each_sample_once(on_demand):
    def work(comm):
        generator = torch.Generator().manual_seed(comm.rank)
        loader = Endless(range(25), 2, shuffle=True, generator=generator)
        return epochs(sharded(loader, comm, open_counter(comm) if on_demand else None))

    found = run_threads(thread_comms(3), work)
    orders = [
        [n for own in epoch for batch in own for n in batch] for epoch in zip(*found, strict=True)
    ]
    assert [sorted(order) for order in orders] == [list(range(25))] * 3
    assert orders[0] != orders[1]


@pytest.mark.filterwarnings("ignore:.*fork")
def test_processes_are_kept_until_the_loader_is_reset():
    data = list(range(5))
    loader = sharded(Endless(data, 2, num_workers=1), SerialCommunicator())
    next(iter(loader))
    data[0] = 9
    assert epochs(loader, 2) == [[[0, 1], [2, 3], [4]]] * 2
    loader.reset()
    assert epochs(loader, 1) == [[[9, 1], [2, 3], [4]]]
