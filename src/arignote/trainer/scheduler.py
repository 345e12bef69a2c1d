"""Decide which worker trains on which samples.

The global batch of a step is split into one part per worker. With synchronous rules, every worker
trains on its own part of each step. With asynchronous rules, each worker takes the next free part:
the samples and learning rates are the same, but a slow worker processes fewer parts.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence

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

type TrainPart = Callable[[int, int], bool]
"""(step, part) -> whether a worker was asked to stop; steps are counted from 0."""

_MEASURE_EVERY = 10
_MIN_SHARE = 0.25


class BatchScheduler:
    """Assigns each worker the shard of the global batch that matches its rank."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm

    def run(self, steps: int, train: TrainPart) -> tuple[int, bool]:
        """Train for `steps` steps, or until a stop is requested. All ranks must call this.

        Returns:
            The number of steps, equal on all workers, and whether a worker was asked to stop.
        """
        for step in range(steps):
            if train(step, self._comm.rank):
                return step + 1, True
        return steps, False

    def next_part(self) -> tuple[int, int] | None:
        """Return the step and shard index of this worker's next batch, if already claimed."""
        return None

    def close(self) -> None:
        """Free all resources after the last step. All ranks must call this."""


class DynamicScheduler(BatchScheduler):
    """Lets each worker claim the next free batch shard, so that faster workers process more.

    Args:
        prefetches: whether to claim the next shard early, so that loaders can prefetch it.
    """

    def __init__(self, comm: Communicator, recorder: Recorder, *, prefetches: bool = False) -> None:
        super().__init__(comm)
        self._recorder = recorder
        self._counter = open_counter(comm, prefetch=prefetches)
        self._first = 0
        """The counter value of the first batch shard in the current call to `run`."""
        self._strides: deque[int] = deque(maxlen=2)
        """How far the shared counter advanced during each of this worker's last two batches."""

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
        """Claim the next batch shard and return its number, or None if no shard is left."""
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
    """Create the batch scheduler that suits the synchronization rule. All ranks must call this."""
    if rule.options.asynchronous:
        return DynamicScheduler(comm, recorder, prefetches=prefetches)
    return BatchScheduler(comm)


class Sampler:
    """Splits each global batch into per-worker shards ("parts") of sample indices.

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
        """With `--shares`, each worker's number of samples in a full step."""
        self.drops_last = False
        """Whether to drop an incomplete last batch, unless it is the epoch's only batch."""
        self._lines = []
        # A single process that evaluates a run uses the same settings, but must ignore the shares.
        if settings.train.shares and comm.size > 1:
            shares = Shares.parse(settings.train.shares, comm.size)
            self.counts = shares.counts(self.global_batch_size)
            self._lines.append(shares.describe(self.counts))

    @property
    def _has_only_full_steps(self) -> bool:
        return self.drops_last and self._train_size >= self._step

    @property
    def epoch_size(self) -> int:
        """The number of samples in an epoch, excluding a dropped last batch."""
        size = self._train_size
        return size - size % self._step if self._has_only_full_steps else size

    @property
    def max_samples(self) -> int:
        """The largest number of samples that a worker can get in one step."""
        if self.counts:
            return max(self.counts)
        return -(-self.global_batch_size // (self._workers if self.balance is None else 1))

    def warnings(self) -> list[str]:
        """Return messages about uneven batch splits and about a batch larger than the dataset."""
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
        """Return the number of steps left in the epoch after `consumed` samples."""
        left = self._train_size - consumed
        return left // self._step if self._has_only_full_steps else -(-left // self._step)

    def after(self, consumed: int, steps: int) -> int:
        """Return the number of samples consumed after `steps` more steps, up to the epoch size."""
        position = consumed + steps * self._step
        return position if self.steps_left(position) > 0 else self.epoch_size

    def samples_at(self, consumed: int) -> int:
        """Return the size of the global batch that starts after `consumed` samples."""
        return min(self._step, self._train_size - consumed)

    def batch_size_without_single_samples(self) -> int | None:
        """Return the nearest other batch size that gives every worker at least two samples."""
        asked, workers, size = self._settings.train.batch_size, self._workers, self._train_size
        ratio = [1.0] * workers
        if self.counts:
            ratio = list(Shares.parse(self._settings.train.shares, workers).ratio)
        # Load balancing may shrink a worker's batch to the minimum share.
        least = 2 if self.balance is None else math.ceil(2 / _MIN_SHARE) + 2

        def works(batch_size: int) -> bool:
            step = min(batch_size * workers, size)
            full = divide(step, ratio)
            last = 0 if self.drops_last else size % step
            return min(full) >= least and (not last or min(counts_like(full, last)) >= least)

        # Try the smaller size first, because it needs no more memory than the current one.
        sizes = (asked + sign * distance for distance in range(1, size) for sign in (-1, 1))
        return next((one for one in sizes if one > 0 and works(one)), None)

    def order(self, epoch: int) -> Indices:
        """Return the indices of all training samples in this epoch's shuffled order."""
        return epoch_order(self._train_size, seed=self._settings.run.seed, epoch=epoch)

    def indices(self, epoch: int, consumed: int, part: int) -> Indices:
        """Return the sample indices (possibly none) in shard `part` of the batch at `consumed`."""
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
        """Yield this worker's upcoming batches, as far as they are known, for prefetching.

        Args:
            next_part: with an asynchronous rule, the (consumed, part) that this worker has claimed.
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

    Synchronous workers wait for the slowest one. To equalize their step times, worker i, which
    processes s_i samples per second, gets the share

        share_i = s_i / sum_j s_j,    but at least about a quarter of an equal share.

    The exchange weights each worker by its samples, so the update still equals the global batch's
    update. New shares are averaged with the old ones, so that a single slow step has little effect.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self.shares = [1 / comm.size] * comm.size
        self._samples, self._seconds, self._steps = 0, 0.0, 0

    def add(self, samples: int, seconds: float) -> None:
        """Record a step's duration and periodically rebalance. All ranks must call this."""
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
    """Return each worker's new fraction of the batch. A speed of 0 counts as the mean speed."""
    known = [speed for speed in speeds if speed > 0]
    if not known:
        return list(old)
    speeds = [speed or sum(known) / len(known) for speed in speeds]
    mixed = [(a + b / sum(speeds)) / 2 for a, b in zip(old, speeds, strict=True)]
    raised = [max(share, _MIN_SHARE / len(mixed)) for share in mixed]
    return [share / sum(raised) for share in raised]
