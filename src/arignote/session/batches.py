"""Track which batch each backward pass belongs to, and the weight of that batch in the average.

A script may have several loops over sharded loaders open at once: validation inside an epoch, two
loaders in a `zip`, an iterator that it has only peeked into. Whether a loop trains is not known in
advance, and `model.training` does not tell: a loop trains if a backward pass follows its batches.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch

from arignote.base import internals
from arignote.base.errors import UserError
from arignote.session.shares import Epoch


@dataclass(frozen=True)
class BatchInfo:
    """The size of this worker's batch in one step, relative to the other workers' batches."""

    samples: float = 1.0
    """The batch size; 0 if the worker ran out of data and only repeats a batch."""
    share: float | None = None
    """`samples` divided by the mean over all workers; None if all have the same number."""
    counts: tuple[int, ...] = field(default=(), compare=False)
    """The batch size of each worker; empty if the workers take their batches independently."""


def batch_info(counts: Sequence[int], rank: int) -> BatchInfo:
    """Return the `BatchInfo` of worker `rank`, in a step whose workers have `counts` samples."""
    share = None
    if len(set(counts)) != 1:
        share = counts[rank] * len(counts) / sum(counts)
    return BatchInfo(counts[rank], share, tuple(counts))


@dataclass(eq=False)
class Loop:
    """The state of one loop over a sharded data loader."""

    in_training_mode: Callable[[], bool] = lambda: True
    """Returns whether the module is in training mode and gradients are enabled."""
    in_step: bool = True
    """Whether all workers take their batches together."""
    batch: BatchInfo = field(default_factory=BatchInfo)
    taken: int = 0
    """The number of batches that the script has taken."""
    unused: list[BatchInfo] = field(default_factory=list)
    """The batches that the script has taken since the last backward pass."""
    trains: bool = False
    """Whether a backward pass or an update has followed one of its batches."""
    covered: int = 0
    """The number of batches fetched before the last backward pass; 0 before the first pass."""
    lags: bool = False
    """Whether the script has ever fetched several batches before one backward pass."""
    is_padded: bool = False
    """Whether a batch had padding targets that the loss ignores."""
    is_uncounted: bool = False
    """Whether the samples of a batch could not be counted."""
    likelihood: tuple[bool, bool] = (True, True)
    """At the last fetch: whether gradients were enabled, and whether the loop seemed to train."""
    epoch: Epoch | None = None
    """The epoch's uneven batch split; None if `--shares` does not apply to this loop."""
    tell: Callable[[bool], object] | None = None
    """A callback, set while workers that are out of data wait to learn if they are needed."""

    def answer(self, needed: bool) -> None:
        """Tell any waiting workers that have run out of data whether they must repeat a batch."""
        tell = self.tell
        self.tell = None
        if tell is not None:
            tell(needed)


class Loops:
    """Tracks one worker's active loops over sharded data loaders.

    Attributes:
        samples, all_samples: the number of samples that this worker, and all workers together, have
            trained on. `all_samples` is an estimate if the workers fetch batches independently.
        is_in_step: whether the script has trained on a batch since its last `optimizer.step()`.
        on_phase: called before and after loading a batch, with the name of the timing phase that
            just ended, or with None if the elapsed time belongs to no step.
        on_batch: called on all workers with a loop that is about to yield a batch on every worker.
        on_epoch_end: called when a loop that has trained ends.
    """

    def __init__(self) -> None:
        self._open: list[Loop] = []
        """The active loops, ordered by the time of their last batch."""
        self._chosen: Loop | None = None
        self._unfinished = False
        """Whether the last loop has ended with an uneven batch that may yet be trained on."""
        self.samples = 0.0
        self.all_samples = 0.0
        self.is_in_step = False
        self.on_phase: Callable[[str | None], None] = lambda phase: None
        self.on_batch: Callable[[Loop], None] = lambda loop: None
        self.on_epoch_end: Callable[[], None] = lambda: None

    def take(self, loop: Loop, batch: BatchInfo) -> None:
        """Record that the script has taken `batch` from `loop`."""
        self._open = [other for other in self._open if other is not loop]
        self._open.append(loop)
        self._unfinished = False
        loop.batch = batch
        loop.taken += 1
        has_gradients = torch.is_grad_enabled()
        loop.likelihood = has_gradients, loop.trains or loop.in_training_mode()
        if not has_gradients:
            loop.unused.clear()
        loop.unused.append(batch)

    def end(self, loop: Loop) -> None:
        """Record that the script has exited `loop`."""
        self._open = [other for other in self._open if other is not loop]
        if self._chosen is loop:
            self._chosen = None
        last = loop.unused
        if not last and loop.lags:
            # A script that reads ahead may not have trained on the last batch yet.
            last = [loop.batch]
        self._unfinished = all(loop.likelihood) and any(one.share is not None for one in last)
        if loop.trains:
            self.on_epoch_end()

    def _candidates(self) -> list[Loop]:
        """Return the loops whose batches the next backward pass most likely belongs to."""
        new = [loop for loop in self._open if loop.unused]
        if self._chosen is not None:
            # A batch fetched under `no_grad` does not replace the current training batch.
            new = [loop for loop in new if loop.likelihood[0] or loop is self._chosen]
        best = max((loop.likelihood for loop in new), default=None)
        found = [loop for loop in new if loop.likelihood == best]
        if not found and self._chosen is not None:
            # No new batch was fetched, so this is another backward pass over the last batch.
            return [self._chosen]
        return found

    @property
    def batch(self) -> BatchInfo:
        """The batch that the script is working on."""
        # Torch disables gradients while it runs a backward pass.
        differentiates = torch.is_grad_enabled() or internals.is_in_backward()
        loops = self._candidates() if differentiates else self._open
        return loops[-1].batch if loops else BatchInfo()

    @property
    def is_open(self) -> bool:
        """Whether the script is within a loop over a sharded loader."""
        return bool(self._open)

    @property
    def training_epochs(self) -> list[Epoch]:
        """The uneven batch splits (`Epoch` objects) of the active training loops."""
        return [loop.epoch for loop in self._open if loop.trains and loop.epoch]

    @property
    def has_unused_batch(self) -> bool:
        """Whether the script has taken a batch for training, and has not trained on it yet."""
        return any(loop.unused and all(loop.likelihood) for loop in self._open)

    @property
    def reads_ahead(self) -> bool:
        """Whether the script has fetched several batches before one backward pass (prefetching)."""
        return any(loop.lags for loop in self._open)

    def before_collective(self) -> None:
        """Before a collective in training mode, tell workers that are out of data to join it."""
        for loop in self._open:
            if loop.tell is not None:
                loop.answer(loop.in_training_mode())

    def train(self, workers: int, *, weighs: bool = False) -> Loop:
        """Record the start of a backward pass or update, and return the loop that it belongs to.

        Args:
            weighs: whether the caller scales new gradients by the batch's weight
                (`BatchInfo.share`).

        Raises:
            UserError: the gradients come from batches that need different weights.
        """
        loops = self._candidates()
        self.is_in_step = True
        for loop in self._open:
            loop.answer(loop in loops)
        if weighs:
            self._check_shares(loops)
        if not loops:
            return Loop()
        chosen = loops[-1]
        self._chosen = chosen
        for batch in chosen.unused:
            self.samples += batch.samples
            # Without the others' counts, assume that their batches are as large as this one.
            self.all_samples += sum(batch.counts) or workers * batch.samples
        for loop in loops:
            loop.trains = True
            if loop.unused:
                loop.covered = len(loop.unused)
            loop.lags = loop.lags or loop.covered > 1
        for loop in self._open:
            loop.unused.clear()
        return chosen

    def _check_shares(self, loops: list[Loop]) -> None:
        for loop in loops:
            some = loop.batch.counts
            other = loops[-1].batch.counts
            if not weigh_alike(some, other):
                raise UserError(
                    "one step uses batches from two sharded data loaders that split their "
                    f"samples differently across the workers ({list(some)} and {list(other)}), so "
                    "the gradients cannot be weighted correctly for both. Create the data "
                    "loaders with drop_last=True."
                )
        # If the previous backward pass used a single batch, the script merely skipped a batch.
        mixes = any(
            loop.covered != 1 and not weigh_alike(batch.counts, loop.batch.counts)
            for loop in loops
            for batch in loop.unused
        )
        if mixes or (self._unfinished and not loops):
            raise UserError(
                "the training loop fetches more batches before it calls backward() on the current "
                "batch, so the uneven last batches of an epoch cannot be weighted correctly. Call "
                "backward() on each batch before you fetch the next. Alternatively, create the "
                "data loader with drop_last=True and do not use --shares."
            )


def weigh_alike(some: Sequence[int], other: Sequence[int]) -> bool:
    """Return whether two lists of batch sizes give each worker the same weight."""
    # This compares a / sum(some) with b / sum(other), without the rounding of a division.
    return all(a * sum(other) == b * sum(some) for a, b in zip(some, other, strict=False))
