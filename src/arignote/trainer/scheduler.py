"""Decide which worker trains on which samples.

The global batch of a step is split into one part per worker. With synchronous rules, every worker
trains on its own part of each step. With asynchronous rules, each worker takes the next free part:
the samples and learning rates are the same, but a slow worker processes fewer parts.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import TypeAlias

from arignote.comm.base import Communicator
from arignote.comm.counter import open_counter
from arignote.config.settings import Settings
from arignote.config.shares import Shares, counts_like, divide, own_slice
from arignote.data.loading.pool import SampleRequest
from arignote.data.sharding import (
    Indices,
    epoch_order,
    shared_slice,
    worker_batch,
)
from arignote.engine.logical import LogicalWorkers
from arignote.recorder.phases import Recorder
from arignote.rules.base import Rule

TrainPart: TypeAlias = Callable[[int, int], bool]
"""(step, part) -> whether a worker was asked to stop; steps are counted from 0."""

_MEASURE_EVERY = 10
_MIN_SHARE = 0.25


class BatchScheduler:
    """Distributes the parts of each step: every worker trains on its own part."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm

    def run(self, steps: int, train: TrainPart) -> tuple[int, bool]:
        """Train for `steps` steps, or fewer if a worker is asked to stop; collective.

        Returns:
            The number of steps, equal on all workers, and whether a worker was asked to stop.
        """
        for step in range(steps):
            if train(step, self._comm.rank):
                return step + 1, True
        return steps, False

    def next_part(self) -> tuple[int, int] | None:
        """(step, part) that this worker trains on next, if it has already taken one."""
        return None

    def close(self) -> None:
        """Free all resources after the last step; collective."""


class DynamicScheduler(BatchScheduler):
    """Every worker repeatedly takes the next free part.

    Args:
        prefetches: whether to take each part one part early, so that loaders can load it ahead.
    """

    def __init__(self, comm: Communicator, recorder: Recorder, *, prefetches: bool = False) -> None:
        super().__init__(comm)
        self._recorder = recorder
        self._counter = open_counter(comm, prefetch=prefetches)
        self._first = 0
        """Number of the first part of this `run`."""
        self._strides: deque[int] = deque(maxlen=2)
        """Parts taken by all workers during each of this worker's last two parts."""

    def run(self, steps: int, train: TrainPart) -> tuple[int, bool]:
        parts = self._comm.size
        limit = self._first + steps * parts
        previous = None
        while (number := self._take(limit, previous)) is not None:
            previous = number
            if train(*divmod(number - self._first, parts)):
                self._counter.stop(parts)
        # Worker 0 may only read the counter after all workers have finished their parts, and no
        # worker may take a part of the next `run` before that.
        what = "the end of a block of steps"
        self._comm.synchronize(what)
        state = self._counter.read() if self._comm.rank == 0 else (0, False)
        reached, stopped = self._comm.allreduce_scalars(state, what)
        self._recorder.end("sync")
        done = (int(reached) - self._first) // parts
        self._first = int(reached)
        return done, bool(stopped)

    def _take(self, limit: int, previous: int | None) -> int | None:
        """Take the next part and return its number; also prefetch the one after it."""
        self._recorder.start()
        number = self._counter.take(limit)
        if number is not None:
            if previous is not None:
                self._strides.append(number - previous)
            if self._strides:
                self._counter.prefetch(limit, max(self._comm.size, *self._strides))
        self._recorder.end("wait")
        return number

    def next_part(self) -> tuple[int, int] | None:
        ahead = self._counter.prefetched
        return None if ahead is None else divmod(ahead - self._first, self._comm.size)

    def close(self) -> None:
        self._counter.close()


def open_scheduler(
    rule: Rule, comm: Communicator, recorder: Recorder, *, prefetches: bool = False
) -> BatchScheduler:
    """Open the scheduler for `rule`; collective. See `DynamicScheduler` for `prefetches`."""
    if rule.options.asynchronous:
        return DynamicScheduler(comm, recorder, prefetches=prefetches)
    return BatchScheduler(comm)


class Sampler:
    """Determines the samples in each part of a step.

    A position in an epoch is the number of samples that all workers together have `consumed`.
    """

    def __init__(
        self,
        settings: Settings,
        comm: Communicator,
        train_size: int,
        logical: LogicalWorkers | None = None,
    ) -> None:
        self._settings, self._train_size, self._logical = settings, train_size, logical
        self._workers = comm.size if logical is None else logical.count
        self._step = settings.train.batch_size * self._workers
        self.global_batch_size = min(self._step, train_size)
        """Samples of all workers in a step; the last step of an epoch may have fewer."""
        self._is_synchronous = not settings.run.rule.options.asynchronous
        self.balance = Balance(comm) if settings.train.balance and logical is None else None
        self.counts: tuple[int, ...] = ()
        """With shares, each worker's samples in a full step."""
        self.drops_last = False
        """Whether an epoch leaves out a last step that is not full, unless it has no other."""
        self._lines = []
        # A run's settings also serve one process that evaluates it.
        if settings.train.shares and comm.size > 1:
            shares = Shares.parse(settings.train.shares, comm.size)
            self.counts = shares.counts(self.global_batch_size)
            self._lines.append(shares.describe(self.counts))

    @property
    def _has_only_full_steps(self) -> bool:
        return self.drops_last and self._train_size >= self._step

    @property
    def epoch_size(self) -> int:
        """The position at the end of an epoch, which is the number of its samples."""
        size = self._train_size
        return size - size % self._step if self._has_only_full_steps else size

    @property
    def max_samples(self) -> int:
        """Maximum number of samples in a part."""
        if self.counts:
            return max(self.counts)
        return -(-self.global_batch_size // (self._workers if self.balance is None else 1))

    def warnings(self) -> list[str]:
        """One line for the shares, and one if the batch is larger than the training set."""
        asked, workers = self._settings.train.batch_size, self._workers
        share = -(-self._train_size // workers)
        if asked <= share:
            return list(self._lines)
        each = f" on each of {workers} workers" if workers > 1 else ""
        return [
            *self._lines,
            f"a batch size of {asked}{each} exceeds the {self._train_size} training samples. "
            "Every step will use the whole training set, and the learning rate will be the same "
            f"as with --batch-size {share}",
        ]

    def steps_left(self, consumed: int) -> int:
        """Steps until the end of the epoch."""
        left = self._train_size - consumed
        return left // self._step if self._has_only_full_steps else -(-left // self._step)

    def after(self, consumed: int, steps: int) -> int:
        """The position `steps` steps after `consumed`, at most the end of the epoch."""
        position = consumed + steps * self._step
        return position if self.steps_left(position) > 0 else self.epoch_size

    def samples_at(self, consumed: int) -> int:
        """The samples of all workers in the step at `consumed`."""
        return min(self._step, self._train_size - consumed)

    def batch_size_without_single_samples(self) -> int | None:
        """Return the nearest other batch size with which no worker gets only one sample."""
        asked, workers, size = self._settings.train.batch_size, self._workers, self._train_size
        ratio = [1.0] * workers
        if self.counts:
            ratio = list(Shares.parse(self._settings.train.shares, workers).ratio)
        # The balance may leave a worker only its least share.
        least = 2 if self.balance is None else math.ceil(2 / _MIN_SHARE) + 2

        def works(batch_size: int) -> bool:
            step = min(batch_size * workers, size)
            full = divide(step, ratio)
            last = 0 if self.drops_last else size % step
            return min(full) >= least and (not last or min(counts_like(full, last)) >= least)

        # A smaller one comes first, because it surely fits into the memory.
        sizes = (asked + sign * distance for distance in range(1, size) for sign in (-1, 1))
        return next((one for one in sizes if one > 0 and works(one)), None)

    def order(self, epoch: int) -> Indices:
        """The indices of all training samples, in the order of the epoch."""
        return epoch_order(self._train_size, seed=self._settings.run.seed, epoch=epoch)

    def indices(self, epoch: int, consumed: int, part: int) -> Indices:
        """The sample indices of a part of the step at `consumed`; may be empty."""
        order, size = self.order(epoch), self._settings.train.batch_size
        batch = order[consumed : consumed + self._step]
        if self.counts:
            return batch[own_slice(counts_like(self.counts, len(batch)), part)]
        if self.balance is None:
            return worker_batch(
                order, consumed=consumed, batch_size=size, rank=part, workers=self._workers
            )
        return batch[shared_slice(len(batch), rank=part, shares=self.balance.shares)]

    def upcoming(
        self, epoch: int, consumed: int, part: int, next_part: tuple[int, int] | None
    ) -> Iterator[SampleRequest]:
        """The batches that this worker needs after this part, as far as known.

        Args:
            next_part: with an asynchronous rule, the (consumed, part) that it has already taken.
        """
        if not self._is_synchronous:
            if next_part is not None and len(indices := self.indices(epoch, *next_part)):
                yield SampleRequest("train", epoch, indices)
            return
        held = range(part, part + 1) if self._logical is None else self._logical.held
        parts = range(part + 1, held.stop)
        while epoch < self._settings.train.epochs:
            for each in parts:
                if len(indices := self.indices(epoch, consumed, each)):
                    yield SampleRequest("train", epoch, indices)
            consumed, parts = self.after(consumed, 1), held
            if consumed >= self.epoch_size:
                epoch, consumed = epoch + 1, 0


class Balance:
    """Splits the global batch in proportion to the workers' measured speeds.

    Synchronous workers wait for the slowest one. So that all need the same time, worker i, which
    processes s_i samples per second, gets the share

        share_i = s_i / sum_j s_j,    but at least about a quarter of an equal share.

    The exchange weights each worker by its samples, so the update is still that of the global
    batch. New shares are averaged with the old ones, so that a single slow step has little effect.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self.shares = [1 / comm.size] * comm.size
        self._samples, self._seconds, self._steps = 0, 0.0, 0

    def add(self, samples: int, seconds: float) -> None:
        """Add a measurement of this worker; collective, since it regularly updates the shares."""
        self._samples += samples
        self._seconds += seconds
        self._steps += 1
        if self._steps % _MEASURE_EVERY == 0:
            speeds = [0.0] * self._comm.size
            speeds[self._comm.rank] = self._samples / self._seconds if self._seconds else 0.0
            speeds = self._comm.allreduce_scalars(speeds, "measuring the workers' speed").tolist()
            self.shares = new_shares(self.shares, speeds)
            self._samples, self._seconds = 0, 0.0


def new_shares(old: Sequence[float], speeds: Sequence[float]) -> list[float]:
    """Compute the next shares, whose sum is 1. Speeds of 0 are unknown, and count as the mean."""
    known = [speed for speed in speeds if speed > 0]
    if not known:
        return list(old)
    speeds = [speed or sum(known) / len(known) for speed in speeds]
    mixed = [(a + b / sum(speeds)) / 2 for a, b in zip(old, speeds, strict=True)]
    raised = [max(share, _MIN_SHARE / len(mixed)) for share in mixed]
    return [share / sum(raised) for share in raised]
