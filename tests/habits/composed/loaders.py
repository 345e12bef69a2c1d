"""The axis of loaders. Each habit returns the loader that the script passes to `replica.shard`.

The reference joins every n batches of worker 0's loader into one. Options:

    drops      one process with drop_last would drop a last step that is not full
    steps      the loop leaves each epoch after this many batches
    divided    each worker's loader holds only its own part; the reference joins these parts
    shards     False: the script does not call `replica.shard`
    once       the loader is made and sharded again for every epoch
    samples    returns the numbers of the samples in a batch
"""

from __future__ import annotations

from itertools import count, cycle, islice

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    Sampler,
    WeightedRandomSampler,
    default_collate,
    random_split,
)

from composed.habit import AXES, Refusal

loader = AXES["loader"]

DIVIDED = Refusal("already shard|differ")
TOO_FEW = Refusal(
    "did not receive any batches",
    when=lambda example: example.samples <= (example.workers - 1) * example.batch_size,
)


class Stream(IterableDataset):
    def __init__(self, items):
        self.items = items

    def __iter__(self):
        return iter(self.items())


class Drawn(Sampler):
    """A sampler without a length."""

    def __init__(self, indices):
        self.indices = indices

    def __iter__(self):
        return iter(self.indices())


@loader()
def in_order(data, size, rank, workers):
    return DataLoader(data, size)


@loader()
def shuffled(data, size, rank, workers):
    return DataLoader(data, size, shuffle=True)


@loader()
def shuffled_with_own_seeds(data, size, rank, workers):
    torch.manual_seed(100 + rank)
    return DataLoader(data, size, shuffle=True)


@loader()
def own_generator(data, size, rank, workers):
    return DataLoader(data, size, shuffle=True, generator=torch.Generator().manual_seed(rank))


@loader(drops=True, excludes=["asynchronous"])
def drop_last(data, size, rank, workers):
    return DataLoader(data, size, shuffle=True, drop_last=True)


@loader(steps=2, excludes=["asynchronous"])
def left_early(data, size, rank, workers):
    return DataLoader(data, size, shuffle=True)


@loader(once=True)
def new_in_every_epoch(data, size, rank, workers):
    return DataLoader(data, size, shuffle=True)


@loader()
def with_replacement(data, size, rank, workers):
    return DataLoader(data, size, sampler=WeightedRandomSampler(range(1, len(data) + 1), len(data)))


@loader(traits=["part of the data"])
def random_part(data, size, rank, workers):
    return DataLoader(random_split(data, [len(data) - len(data) // 4, len(data) // 4])[0], size)


@loader()
def batches_of_many_sizes(data, size, rank, workers):
    indices, sizes = iter(range(len(data))), cycle([size, 1, size + 2])
    return DataLoader(data, batch_sampler=list(iter(lambda: [*islice(indices, next(sizes))], [])))


@loader()
def batched_by_the_sampler(data, size, rank, workers):
    return DataLoader(data, None, sampler=BatchSampler(range(len(data)), size, False))


@loader()
def sampler_without_length(data, size, rank, workers):
    return DataLoader(data, size, sampler=Drawn(lambda: reversed(range(len(data)))))


@loader(steps=3, excludes=["asynchronous"])
def endless_sampler(data, size, rank, workers):
    return DataLoader(data, size, sampler=Drawn(lambda: cycle(range(len(data)))))


@loader(samples=lambda batch: batch["numbers"])
def subclass(data, size, rank, workers):
    class Named(DataLoader):
        def __init__(self, rows):
            super().__init__(data, batch_size=rows, shuffle=True)

        def __iter__(self):
            for inputs, _, numbers in super().__iter__():
                yield {"inputs": inputs, "numbers": numbers}

    return Named(size)


@loader(often=1)
def loader_process(data, size, rank, workers):
    # The reference passes no rank, and needs no process to know the order.
    return DataLoader(data, size, shuffle=True, num_workers=int(type(rank) is int))


@loader(refusals=[TOO_FEW])
def list_of_batches(data, size, rank, workers):
    return [data[start : start + size] for start in range(0, len(data), size)]


@loader(once=True, refusals=[TOO_FEW])
def generator(data, size, rank, workers):
    return (data[start : start + size] for start in range(0, len(data), size))


@loader(refusals=[TOO_FEW])
def stream(data, size, rank, workers):
    return DataLoader(Stream(lambda: data), size)


@loader(drops=True, excludes=["asynchronous"])
def stream_with_drop_last(data, size, rank, workers):
    return DataLoader(Stream(lambda: data), size, drop_last=True)


@loader(steps=3, excludes=["asynchronous"])
def endless_stream(data, size, rank, workers):
    return DataLoader(Stream(lambda: (data[i % len(data)] for i in count())), size)


@loader(samples=lambda batch: torch.stack([one[0] for one in batch]), refusals=[TOO_FEW])
def stream_of_sequences(data, size, rank, workers):
    sequences = [torch.full((2 + 3 * i % 7,), i) for i in range(len(data))]
    return DataLoader(Stream(lambda: sequences), size, collate_fn=list)


@loader(refusals=[TOO_FEW])
def stream_with_time_first(data, size, rank, workers):
    def collate(items):
        inputs, targets, numbers = default_collate(items)
        return inputs.transpose(0, 1), targets.transpose(0, 1), numbers

    return DataLoader(Stream(lambda: data), size, collate_fn=collate)


@loader(refusals=[TOO_FEW])
def stream_shuffled_alike(data, size, rank, workers):
    return DataLoader(Stream(lambda: (data[i] for i in torch.randperm(len(data)))), size)


@loader(refusals=[DIVIDED, TOO_FEW], often=1)
def stream_shuffled_with_own_seeds(data, size, rank, workers):
    torch.manual_seed(100 + rank)
    return stream_shuffled_alike(data, size, rank, workers)


def own_part(data, rank, workers):
    return [i % len(data) for i in range(rank, -(-len(data) // workers) * workers, workers)]


@loader(divided=True, refusals=[DIVIDED, TOO_FEW], often=1)
def stream_divided_by_rank(data, size, rank, workers):
    return DataLoader(Stream(lambda: (data[i] for i in own_part(data, rank, workers))), size)


@loader(divided=True, refusals=[DIVIDED], often=1)
def sampler_divided_by_rank(data, size, rank, workers):
    return DataLoader(data, size, sampler=own_part(data, rank, workers))


ANY_SIZE = Refusal("DistributedSampler", when=lambda example: True)


@loader(divided=True, refusals=[ANY_SIZE], often=1)
def distributed_sampler(data, size, rank, workers):
    return DataLoader(data, size, sampler=DistributedSampler(data, workers, rank))


@loader(divided=True, refusals=[ANY_SIZE], often=1)
def distributed_batch_sampler(data, size, rank, workers):
    sampler = DistributedSampler(data, workers, rank)
    return DataLoader(data, batch_sampler=BatchSampler(sampler, size, False))


@loader(divided=True, shards=False, excludes=["local"])
def as_with_ddp(data, size, rank, workers):
    return distributed_sampler(data, size, rank, workers)
