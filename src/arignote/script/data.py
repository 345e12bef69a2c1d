"""The loader returned by `replica.shard(loader)`, which splits batches across the workers.

With n workers, worker i takes batch k n + i in step k. So in every step, n workers with batches of
b samples process the same samples as one process with batches of n b, with any sampler. Worker 0's
sampler determines the order. With an asynchronous rule, each worker takes the next free batch.

At the end of the data, some batches may be smaller, and some workers may get none. In training,
each gradient is weighted by n_i, the number of samples in its batch:

    g = sum_i n_i g_i / sum_i n_i,          share_i = n_i / mean(n)

A worker without a batch repeats another one with share 0, so that all workers run the same number
of steps. In a loop that does not train, such as a validation, nothing is repeated.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from functools import partial
from itertools import chain, cycle, islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    WeightedRandomSampler,
)

from arignote.base.errors import UserError
from arignote.base.internals import tree_map
from arignote.comm.base import Communicator
from arignote.comm.counter import BatchCounter
from arignote.replica.gradients.weighted import is_padded
from arignote.script.kept_iterator import (
    KeptIterator,
    changed,
    counts_by_its_sampler,
    length_of,
    one_epoch_of,
)
from arignote.script.same_data import (
    TOLERANCE,
    CommonRandom,
    fingerprint,
    is_divided,
    leaves_of,
    samples_in,
)
from arignote.script.sampler import ShardedBatchSampler
from arignote.session.batches import BatchInfo, Loop, Loops, batch_info
from arignote.session.process import at_line
from arignote.session.samplers import own_batch_sampler
from arignote.session.shares import Division

_INSPECTED_BATCHES = 100
"""The number of initial batches that are checked for padded targets. The value is not tuned."""
_UNDIVIDED = (RandomSampler, SequentialSampler, WeightedRandomSampler)
"""Samplers that never shard by rank, and so do not need to be checked."""


class ShardedLoader:
    """Yields this worker's share of a loader's batches, and forwards attributes like `dataset`.

    Args:
        loader: a DataLoader, or any iterable of batches.
        loops: the loop tracker, which is notified of every batch.
        training: returns whether the module is in training mode, and gradients are enabled.
        stopping: returns whether the run was asked to stop.
        counter: see `ShardedBatchSampler`.
        name: identifies this loader's collective calls. It must be the same on all workers.
        before_first_epoch: all workers call it when they begin their first loop over this loader.
        division: splits batches unevenly for `--shares`, or None without that option.

    Raises:
        UserError: `loader` cannot be divided among the workers.
    """

    samples: float = 0
    """The number of samples in the current batch. It is 0 if the batch repeats another one."""

    def __init__(
        self,
        loader: Any,
        comm: Communicator,
        loops: Loops,
        *,
        training: Callable[[], bool],
        stopping: Callable[[], bool],
        counter: BatchCounter | None,
        name: str = "loader",
        before_first_epoch: Callable[[], None] | None = None,
        division: Division | None = None,
    ) -> None:
        self._given: Any = loader
        self._division = division
        self._before_first_epoch = before_first_epoch
        if isinstance(loader, ShardedLoader):
            raise UserError("this loader is already sharded. Call replica.shard on it only once.")
        if not isinstance(loader, Iterable):
            raise UserError(
                "shard: expected a DataLoader or an iterable of batches, but got "
                f"{type(loader).__name__}"
            )
        self._comm = comm
        self._loops = loops
        self._training = training
        self._stopping = stopping
        self._synchronous = counter is None
        self._name = name
        self._in_epoch = False
        self._inspected = 0
        self._may_be_cycled = True
        self._sampler: ShardedBatchSampler | None = None
        is_loader = isinstance(loader, DataLoader)
        has_indices = is_loader and not isinstance(self._given.dataset, IterableDataset)
        self._own_sampler = ""
        if has_indices:
            self._own_sampler = own_batch_sampler(self._given.batch_sampler)
            _refuse_distributed_sampler(self._given)
        what = at_line("replica.shard")
        can_compare = comm.size > 1 and (has_indices or isinstance(loader, list | tuple))
        self._is_divided = can_compare and is_divided(self._given, comm, what)
        if self._is_divided:
            self._lengths = comm.allgather_object(length_of(loader), what)
        elif has_indices:
            self._shard_sampler(self._given, counter)

    def _shard_sampler(self, loader: DataLoader[Any], counter: BatchCounter | None) -> None:
        """Copy the user's loader so that it loads only this worker's batches, if possible."""
        # Without automatic batching, each index of the plain sampler is a batch.
        name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        given = getattr(loader, name)
        epoch = one_epoch_of(loader, given)
        if epoch is not None:
            given = epoch
            self._own_sampler = own_batch_sampler(epoch.repeated)
        elif counts_by_its_sampler(loader, name):
            return  # The loader will be sharded as a stream instead.
        is_plain = type(getattr(given, "sampler", given)) in _UNDIVIDED
        length_to_check = 0
        if not is_plain:
            length_to_check = length_of(loader.dataset) or 0
        self._sampler = ShardedBatchSampler(
            given,
            self._comm,
            counter,
            drop_last=bool(getattr(given, "drop_last", False)),
            generators=_generators(loader, given),
            is_persistent=loader.persistent_workers or bool(epoch and loader.num_workers),
            name=self._name,
            length=length_to_check,
        )
        # Batches must arrive in the order of `sampler.ahead`, which holds their weights.
        changes = {name: self._sampler, "in_order": True}
        if epoch is None:
            self._loader: Iterable[Any] = changed(loader, changes)
        else:
            self._loader = KeptIterator(loader, changes)

    def outlive(self, comm: Communicator) -> None:
        """Keep the loader usable after its model is detached, using synchronous sharding."""
        self._comm = comm
        self._synchronous = True
        if self._sampler is not None:
            self._sampler.comm = comm
            self._sampler.counter = None

    def __getattr__(self, name: str) -> Any:
        # `copy` and `pickle` look up attributes on an empty object, which would recurse forever.
        if "_given" not in vars(self):
            raise AttributeError(name)
        return getattr(self._given, name)

    def _drops_last(self) -> bool:
        if self._sampler is not None:
            return self._sampler.drop_last
        return isinstance(self._given, DataLoader) and self._given.drop_last

    def __len__(self) -> int:
        batches = len(self._given)
        if self._is_divided:
            if self._drops_last():
                return int(min(self._lengths))
            return int(max(self._lengths))
        if self._drops_last():
            return batches // self._comm.size
        return -(-batches // self._comm.size)

    def __iter__(self) -> Iterator[Any]:
        # The generator needs itself for `_refuse_cycle`. A strong reference would delay its
        # `finally` after a `break` until the next garbage collection.
        iterator = self._iterate(lambda: reference())
        reference = weakref.ref(iterator)
        return iterator

    def _iterate(self, this: Callable[[], object]) -> Iterator[Any]:
        self._in_epoch = True
        loop = Loop(self._training, self._synchronous)
        self._loops.before_collective()
        announce = self._before_first_epoch
        self._before_first_epoch = None
        if announce is not None:
            announce()
        if self._sampler is None:
            if self._division is not None and self._own_sampler:
                self._begin_epoch(loop, self._division)
            batches = self._streamed(loop)
        else:
            batches = self._sampled(self._sampler, loop)
        self._loops.on_phase(None)
        try:
            for info, batch in batches:
                self._loops.on_phase("wait" if loop.trains else None)
                if 0 not in info.counts:
                    self._loops.on_batch(loop)
                elif not loop.trains:
                    # Only the workers that have a batch can tell if this step needs all ranks.
                    if info.samples:
                        loop.tell = self._is_needed
                    elif not self._is_needed(False):
                        continue
                if self._inspected < _INSPECTED_BATCHES and self._comm.size > 1:
                    self._inspected += 1
                    loop.is_padded = loop.is_padded or is_padded(leaves_of(batch))
                self._loops.take(loop, info)
                if self._division is not None and loop.epoch is not None:
                    self._division.note_batch(loop.epoch, info.counts)
                self.samples = info.samples
                yield batch
                self._loops.on_phase("calc" if loop.trains else None)
                loop.answer(False)
            self._in_epoch = False
            if self._division is not None and loop.epoch is not None:
                self._division.end_epoch(loop.epoch)
            if loop.trains and loop.batch.share is not None and self._may_be_cycled:
                self._may_be_cycled = False
                _refuse_cycle(this())
        finally:
            loop.answer(self._training())
            self._loops.end(loop)
            # A loop that stops on request resumes at this position; any other ends the epoch.
            if not self._stopping():
                self._in_epoch = False
                if self._sampler is not None:
                    self._sampler.end_epoch()

    def _is_needed(self, needed: bool) -> bool:
        """Return whether any worker needs all ranks to run the epoch's uneven last step.

        All ranks must call this.
        """
        what = f"the last batch of {self._name}"
        return bool(self._comm.allreduce_scalars([needed], what)[0])

    def _begin_epoch(self, loop: Loop, division: Division) -> None:
        loop.epoch = division.begin_epoch(
            self._given.dataset, in_training_mode=self._training(), own_sampler=self._own_sampler
        )

    def _sampled(self, sampler: ShardedBatchSampler, loop: Loop) -> Iterator[tuple[BatchInfo, Any]]:
        if self._division is not None and self._given.batch_sampler is not None:
            self._begin_epoch(loop, self._division)
            sampler.epoch = loop.epoch
            sampler.division = self._division
        sampler.begin_epoch()
        batches = iter(self._loader)
        for batch in batches:
            if not sampler.has_begun:
                # This DataLoader subclass ignores the replaced sampler, so shard it as a stream.
                self._sampler = None
                loop.epoch = None
                yield from self._streamed(loop, self._whole_epoch(chain([batch], batches)))
                return
            if not sampler.ahead:
                raise self._miscounted("more")
            yield sampler.next_batch(), batch
        # Only a subclass with its own `__iter__` can drop batches that the sampler has drawn.
        if sampler.ahead and type(self._loader).__iter__ is not DataLoader.__iter__:
            raise self._miscounted("fewer")

    def _whole_epoch(self, begun: Iterable[Any]) -> Iterator[Any]:
        """Yield a full epoch, adding the batches that the shorter, sharded loader leaves out."""
        length = length_of(self._given) or 0
        missing = length
        for batch in begun:
            missing -= 1
            yield batch
        cut_off = length - (length_of(self._loader) or 0)
        if missing > 0 and missing == cut_off:
            yield from islice(self._given, missing)

    def _miscounted(self, more: str) -> UserError:
        return UserError(
            f"{type(self._given).__name__} yields {more} batches than its sampler produces, so it "
            "cannot be sharded through the sampler. Shard it as a stream instead, by calling "
            "replica.shard(iter(loader)) in every epoch."
        )

    def _streamed(
        self, loop: Loop, begun: Iterable[Any] | None = None
    ) -> Iterator[tuple[BatchInfo, Any]]:
        """Yield this worker's batches from an iterable whose sampler cannot be replaced.

        Every worker reads all batches and keeps its own, unless the data is divided already. In
        each step, the workers tell each other the sizes of their batches.
        """
        comm = self._comm
        batches = self._counted(begun)
        if self._is_divided:
            rank = 0
            stride = 1
        else:
            rank = comm.rank
            stride = comm.size
        is_stream = stride > 1 and not isinstance(self._given, list | tuple)
        common = CommonRandom(comm, self._name, in_step=self._synchronous)
        may_reuse = is_stream and not isinstance(self._given, DataLoader)
        # A worker that gets no batch repeats the most recent first batch of a step.
        repeatable: list[Any] = []
        compares = comm.size > 1
        while True:
            own = []
            mark = -1.0
            # A stream may shuffle with the global RNGs, so all workers need the same state.
            with common.installed() if is_stream else nullcontext():
                for number, (samples, batch) in enumerate(islice(batches, stride)):
                    # All workers know the first batch of the step, so they compare that one.
                    if number == 0:
                        if compares and stride > 1:
                            mark = fingerprint(batch)
                        repeatable = [batch]
                    if number == rank:
                        if may_reuse and number < stride - 1:
                            # The other workers' batches are read before the script gets this one.
                            own = [(samples, _copied(batch))]
                        else:
                            own = [(samples, batch)]
            samples = own[0][0] if own else 0
            loop.is_uncounted = loop.is_uncounted or samples < 0
            # Without a comparison, a batch whose samples are not known (-1) counts as one sample.
            info = self._compare(samples, mark, loop) if compares else BatchInfo(abs(samples))
            if not self._synchronous:
                # Asynchronous workers have no common step, so they compare only the first batch.
                info = BatchInfo(info.samples)
                compares = False
            has_ended = not any(info.counts or [info.samples])
            if has_ended or (0 in info.counts and self._drops_last()):
                return
            if self._is_divided and not loop.taken and 0 in info.counts:
                raise UserError(
                    f"worker {info.counts.index(0)} did not receive any batches. Use fewer workers "
                    "or a smaller batch size."
                )
            if own:
                yield info, own[0][1]
            else:
                yield info, repeatable[0]

    def _counted(self, begun: Iterable[Any] | None) -> Iterator[tuple[int, Any]]:
        """Yield (number of samples, batch) pairs, with -1 if the number is unknown."""
        source: Any = self._given if begun is None else begun
        is_plain = isinstance(source, DataLoader) and type(source).__iter__ is DataLoader.__iter__
        collates = is_plain and source.batch_sampler is not None
        if collates:
            # The collate function sees the list of samples, so it can count them exactly.
            if "_loader" not in vars(self):
                collate = partial(_collate_counted, source.collate_fn)
                self._loader = changed(source, {"collate_fn": collate})
            source = self._loader
        parts = None
        for batch in source:
            if collates:
                yield batch[0], batch[1]
                continue
            # A batch always has the same number of fields, whereas a list of sequences can shrink.
            found = len(batch) if isinstance(batch, list | tuple) else 0
            if parts is None:
                parts = found
            if found == parts:
                yield samples_in(batch) or -1, batch
            else:
                yield -1, batch

    def _compare(self, samples: int, mark: float, loop: Loop) -> BatchInfo:
        """Exchange batch sizes between the workers, and check that they read the same stream."""
        comm = self._comm
        # Each worker fills only its own entry, so that the all-reduce also gathers the sizes.
        own = [0.0] * comm.size
        own[comm.rank] = samples
        what = f"the next batch of {self._name}"
        total, squares, *counts = comm.allreduce_scalars([mark, mark**2, *own], what).tolist()
        variance = squares / comm.size - (total / comm.size) ** 2
        if variance > TOLERANCE**2:
            raise UserError(
                f"the workers read different batches from the data stream at step {loop.taken + 1} "
                "of the epoch. Use the same seed and the same files on all workers. If the stream "
                "is already sharded by rank, do not call replica.shard."
            )
        loop.is_uncounted = loop.is_uncounted or min(counts) < 0
        if loop.is_uncounted:
            # Some sizes are unknown, so give all batches the same weight.
            sizes = [int(count != 0) for count in counts]
        else:
            sizes = [int(count) for count in counts]
        return batch_info(sizes, comm.rank)

    def reason_not_exact(self) -> str:
        """Return why a mid-epoch resume might not reproduce the batches exactly, or else ""."""
        if self._sampler is not None and self._given.num_workers:
            return (
                "random augmentations in DataLoader worker processes are not reproduced exactly "
                "when training resumes in the middle of an epoch"
            )
        return ""

    def state_dict(self) -> dict[str, Any]:
        """Return the loader's position in the epoch. Call this between two steps.

        Raises:
            UserError: the loop is in the middle of an iterable dataset.
        """
        if self._sampler is not None:
            return self._sampler.state_dict()
        if self._in_epoch:
            kind = "data that is already sharded" if self._is_divided else "an iterable dataset"
            raise UserError(
                f"cannot save in the middle of an epoch, because the current position in {kind} is "
                "unknown. Save between epochs instead."
            )
        return {"batches": 0, "random": None}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Make the next iteration resume from the position saved in `state`."""
        if self._sampler is not None:
            self._sampler.load_state_dict(state)


def _generators(loader: DataLoader[Any], batches: Any) -> list[torch.Generator]:
    """Return the `torch.Generator` objects that the loader and its samplers use."""
    owners = loader.sampler, loader, batches, getattr(batches, "sampler", None)
    found = (getattr(owner, "generator", None) for owner in owners)
    return list(dict.fromkeys(one for one in found if isinstance(one, torch.Generator)))


def _refuse_distributed_sampler(loader: DataLoader[Any]) -> None:
    for sampler in (loader.sampler, getattr(loader.batch_sampler, "sampler", None)):
        if isinstance(sampler, DistributedSampler):
            raise UserError(
                "the loader's DistributedSampler already shards the data, and replica.shard would "
                "shard it again. Remove the sampler, or do not call replica.shard."
            )


def _refuse_cycle(iterator: object) -> None:
    if any(type(user) is cycle for user in gc.get_referrers(iterator)):
        raise UserError(
            "itertools.cycle would replay the unevenly sized last batches of this epoch without "
            "weighting them correctly. Use `while True: yield from loader` instead. Alternatively, "
            "create the loader with drop_last=True and do not use --shares."
        )


def _copied(batch: Any) -> Any:
    """Copy the tensors in `batch`, since a stream may reuse them for its next batch."""

    def copy(leaf: Any) -> Any:
        if isinstance(leaf, torch.Tensor) and not leaf.requires_grad:
            return leaf.clone()
        if isinstance(leaf, np.ndarray):
            return leaf.copy()
        return leaf

    return tree_map(copy, batch)


def _collate_counted(collate: Callable[[Any], Any], samples: Any) -> tuple[int, Any]:
    batch = collate(samples)
    if isinstance(samples, list):
        return len(samples), batch
    # A dataset with `__getitems__` may return a whole batch instead of a list.
    return samples_in(batch) or -1, batch
