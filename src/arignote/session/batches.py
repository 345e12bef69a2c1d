"""Which batch a backward pass belongs to, and what that batch weighs.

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
    """This worker's part in a step."""

    samples: float = 1.0
    """The samples in its batch; 0 for a repeated batch."""
    share: float | None = None
    """`samples` divided by the mean over all workers; None if all have the same number."""
    counts: tuple[int, ...] = field(default=(), compare=False)
    """The samples of each worker; empty if the workers take their batches independently."""


def batch_info(counts: Sequence[int], rank: int) -> BatchInfo:
    """Return the `BatchInfo` of worker `rank`, in a step whose workers have `counts` samples."""
    share = None
    if len(set(counts)) != 1:
        share = counts[rank] * len(counts) / sum(counts)
    return BatchInfo(counts[rank], share, tuple(counts))


@dataclass(eq=False)
class Loop:
    """One iteration over a sharded loader."""

    in_training_mode: Callable[[], bool] = lambda: True
    """It returns whether the module is in training mode, and gradients are enabled."""
    in_step: bool = True
    """Whether all workers take their batches together."""
    batch: BatchInfo = field(default_factory=BatchInfo)
    taken: int = 0
    """The batches that the script has taken."""
    unused: list[BatchInfo] = field(default_factory=list)
    """The batches that it has taken since the last backward pass."""
    trains: bool = False
    """Whether a backward pass or an update has followed one of its batches."""
    covered: int = 0
    """How many batches the last backward pass followed; 0 before the first."""
    lags: bool = False
    """Whether any backward pass has followed more than one batch."""
    is_padded: bool = False
    """Whether a batch had targets that a loss skips."""
    is_uncounted: bool = False
    """Whether the samples of a batch could not be counted."""
    likelihood: tuple[bool, bool] = (True, True)
    """Whether gradients were enabled when the last batch was taken, and training was likely."""
    epoch: Epoch | None = None
    """None unless there are shares, and they could divide its batches."""
    tell: Callable[[bool], object] | None = None
    """Set while workers without a batch wait to hear whether this step needs them."""

    def answer(self, needed: bool) -> None:
        """Tell the workers without a batch, if they are waiting, whether to repeat one."""
        tell = self.tell
        self.tell = None
        if tell is not None:
            tell(needed)


class Loops:
    """The open loops of one worker.

    Attributes:
        samples, all_samples: what this worker, and all workers together, have trained on so far.
            The second is an estimate if the workers take their batches independently.
        is_in_step: whether the script has trained on a batch since its last `optimizer.step()`.
        on_phase: it is called with the phase that has just ended, around the loading of a batch;
            with None, the time belongs to no step.
        on_batch: all workers call it with a loop that is about to yield a batch to each of them.
        on_epoch_end: it is called when a loop that has trained ends.
    """

    def __init__(self) -> None:
        self._open: list[Loop] = []
        """They are ordered by the time of their last batch."""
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
        """Note that the script takes `batch` from `loop`."""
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
        """Note that the script has left `loop`."""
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
            # A batch that was taken without gradients does not replace one that is in training.
            new = [loop for loop in new if loop.likelihood[0] or loop is self._chosen]
        best = max((loop.likelihood for loop in new), default=None)
        found = [loop for loop in new if loop.likelihood == best]
        if not found and self._chosen is not None:
            # No batch is new, so this is a further pass over the last one.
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
        """With shares, the epochs of the open loops that train."""
        return [loop.epoch for loop in self._open if loop.trains and loop.epoch]

    @property
    def has_unused_batch(self) -> bool:
        """Whether the script has taken a batch for training, and has not trained on it yet."""
        return any(loop.unused and all(loop.likelihood) for loop in self._open)

    @property
    def reads_ahead(self) -> bool:
        """Whether a backward pass has followed several batches, as after a prefetch."""
        return any(loop.lags for loop in self._open)

    def before_collective(self) -> None:
        """Call this before a collective: in training mode, workers without a batch then join it."""
        for loop in self._open:
            if loop.tell is not None:
                loop.answer(loop.in_training_mode())

    def train(self, workers: int, *, weighs: bool = False) -> Loop:
        """Note that a backward pass or an update begins, and return the loop that it belongs to.

        Args:
            weighs: whether the caller multiplies new gradients by the share of that loop's batch.

        Raises:
            UserError: no single share is right for these gradients.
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
        # If the pass before had a single batch, the script has only skipped one.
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
