"""Split DataLoader batches according to `--shares`, and match each forward pass to its batch.

All full batches of an epoch are split the same way. So it does not matter how far a script or its
framework prefetches, unless the epoch ends with an incomplete batch.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from arignote.base import internals
from arignote.base.internals.loaders import patches_of_loaders
from arignote.config.shares import counts_like, own_slice
from arignote.data.base import tensors_in
from arignote.drop_in.frameworks import trainer
from arignote.drop_in.shares.samplers import global_batches
from arignote.session.batches import BatchInfo, Loop, batch_info, weigh_alike
from arignote.session.process import process
from arignote.session.samplers import kind_of, own_batch_sampler, warning_of_order
from arignote.session.shares import WHOLE_BATCHES, Division, Epoch

_OWN_BATCHES = (
    "builds its batches without a supported DataLoader",
    (
        "use a map-style DataLoader that has a batch_size and a DistributedSampler (or that "
        "Accelerate or Lightning prepared) and start iterating over it after wrapping the model"
    ),
)
Counts = tuple[int, ...]


class Batch(NamedTuple):
    """The batch that a forward pass is processing, with its epoch and per-worker sample counts."""

    epoch: Epoch
    info: BatchInfo
    shapes: Sequence[torch.Size] = ()
    """The shapes of the inputs, if they must differ between the workers."""


class _History:
    """The batch splits and prefetching observed across all iterations over one DataLoader."""

    def __init__(self) -> None:
        self.counts: set[Counts] = set()
        """The per-worker sample counts of the batches that were split."""
        self.is_read_ahead = False


class Iteration:
    """Tracks one iteration over a DataLoader, and splits its batches according to `--shares`."""

    def __init__(self, loaders: Loaders, loader: Any) -> None:
        self._loaders = loaders
        self._history = loaders.histories.setdefault(loader, _History())
        self._ahead: deque[Counts] = deque()
        self._counts: Counts = ()
        self._rows = 0
        """The last batch's size if it equals the first dimension of all its tensors; else 0."""
        self._iterator: Callable[[], object] = lambda: None
        self.unused = 0
        """The number of batches fetched since the last forward pass."""
        self.has_ended = False
        self.shapes: list[torch.Size] = []
        """The shapes of the tensors in the last batch."""
        self.epoch: Epoch | None = None
        """The epoch of this iteration, or None if this loader's batches cannot be split."""
        self._steps = global_batches(loader.batch_sampler, loaders.workers)
        if name := _own_sampler(loader):
            self.epoch = loaders.division.begin_epoch(
                loader.dataset, in_training_mode=False, own_sampler=name
            )
        elif self._steps and self._steps.size and getattr(loader, "in_order", True):
            self.epoch = loaders.begin_epoch(loader.dataset, self._steps.size)
        if self.is_divided and (warning := warning_of_order(loader.batch_sampler)):
            loaders.division.say(warning)

    @property
    def is_divided(self) -> bool:
        """Whether this iteration's batches are split according to `--shares`."""
        return self.epoch is not None and self.epoch.is_divided

    @property
    def is_open(self) -> bool:
        """Whether the script can still fetch more batches from this iteration."""
        return not self.has_ended and self._iterator() is not None

    @property
    def may_train(self) -> bool:
        """Whether this iteration may be a training loop: it is split or has not finished yet."""
        return self.is_divided or self.is_open

    def indices(self) -> Iterator[list[Any]] | None:
        """Return this worker's sample indices for each batch, or None if batches are not split."""
        return self._own_batches() if self.is_divided else None

    def _own_batches(self) -> Iterator[list[Any]]:
        assert self.epoch is not None
        assert self._steps is not None
        for indices in self._steps.draw():
            counts = counts_like(self.epoch.full, len(indices))
            self._ahead.append(counts)
            yield indices[own_slice(counts, self._loaders.rank)]

    def note_batch(self, batch: Any, iterator: object) -> None:
        """Record the shapes and per-worker sample counts of a batch that the loader yielded."""
        self._iterator = weakref.ref(iterator)
        self.unused += 1
        self.shapes = _shapes(batch)
        self._loaders.touch(self)
        if not self.is_divided:
            return
        self._counts = self._ahead.popleft()
        assert self.epoch is not None
        self._loaders.division.note_batch(self.epoch, self._counts)
        self._history.counts |= {self._counts}
        if self.unused > 1 or threading.current_thread() is not threading.main_thread():
            self._history.is_read_ahead = True
        own = self._counts[self._loaders.rank]
        rows = {shape[0] for shape in self.shapes}
        self._rows = own if rows == {own} else 0

    def note_end(self) -> None:
        """Record that the loader is exhausted, and end its epoch."""
        self.has_ended = True
        self._loaders.touch(self)
        if self.epoch is not None:
            will_train = trainer.is_fetching_for_training()
            self._loaders.division.end_epoch(self.epoch, will_train=will_train)

    def batch_for(self, shapes: Sequence[torch.Size]) -> Batch:
        """Return the batch that model inputs with these shapes came from.

        Raises:
            UserError: the batch cannot be determined.
        """
        rank = self._loaders.rank
        refusal = self._loaders.division.refusal
        if self.epoch is None:
            raise refusal(*_OWN_BATCHES)
        if not self.is_divided:
            return Batch(self.epoch, batch_info(self.epoch.full, rank))
        possible = [self._counts]
        if self._history.is_read_ahead or self.has_ended:
            possible = list(self._history.counts)
        if len(possible) > 1 and shapes:
            possible = [counts for counts in possible if counts[rank] == shapes[0][0]]
        if len(possible) != 1:
            what = (
                "prefetches batches, because Arignote cannot tell which batch is the incomplete "
                "last batch"
            )
            raise refusal(what, "create the DataLoader with drop_last=True")
        info = batch_info(possible[0], rank)
        must_differ = self._rows and info.share is not None
        return Batch(self.epoch, info, shapes if must_differ else ())

    def may_have_given(self, shapes: Sequence[torch.Size], samples: float) -> bool:
        """Return whether inputs with these shapes could hold a whole batch of size `samples`."""
        return not (self._rows and shapes) or _can_hold(shapes, samples)

    def seems_split(self, shapes: Sequence[torch.Size], info: BatchInfo) -> bool:
        """Return whether the inputs look like only part of this worker's batch (a micro-batch)."""
        if info.share is None or _can_hold(shapes, info.samples):
            return False
        rows = {shape[1:] for shape in self.shapes if shape[0] == info.samples}
        parts = set(shapes) - set(self.shapes)
        return any(shape[0] < info.samples and shape[1:] in rows for shape in parts)


def _can_hold(shapes: Sequence[torch.Size], samples: float) -> bool:
    # A script may flatten its batch, join several views of it, or put the time first.
    return any(shape[0] % samples == 0 or samples in shape[1:2] for shape in shapes)


def _own_sampler(loader: Any) -> str:
    """Return the name of the loader's custom batch sampler, or "" if it has none."""
    if loader.batch_sampler is not None:
        return own_batch_sampler(loader.batch_sampler)
    # With `batch_size=None`, a batch sampler is passed as the sampler.
    is_candidate = kind_of(loader.sampler) in ("", "BatchSamplerShard")
    return own_batch_sampler(loader.sampler) if is_candidate else ""


def _shapes(inputs: Any) -> list[torch.Size]:
    return [tensor.shape for tensor in tensors_in(inputs) if tensor.ndim and not tensor.is_nested]


def _has_undivided_input(
    shapes: Sequence[torch.Size], fresh: list[Iteration], found: dict[Iteration, Batch]
) -> bool:
    """Return whether an input appears to come from a loader whose batches are not split."""
    suspects = {
        shape for iteration in fresh if not iteration.is_divided for shape in iteration.shapes
    }
    suspects &= set(shapes)
    together = sum(batch.info.samples for batch in found.values())
    for iteration, batch in found.items():
        samples = batch.info.samples
        suspects = {shape for shape in suspects if shape[0] not in (samples, together)}
        if iteration in fresh:
            # Two views of a new batch may happen to be as large as a batch of the validation.
            suspects = {
                shape for shape in suspects if not iteration.may_have_given([shape], samples)
            }
    return bool(suspects)


class Loaders:
    """Tracks all DataLoader iterations in this process for uneven batch sizes (`--shares`).

    Attributes:
        loop: the loop whose current batch determines the sessions' gradient weights.
        batches: the number of reads from loaders whose batches are split.
    """

    def __init__(self, division: Division) -> None:
        self.division = division
        self.rank = process().groups.workers.rank
        self.workers = process().groups.workers.size
        self._modules: weakref.WeakKeyDictionary[nn.Module, bool] = weakref.WeakKeyDictionary()
        """The modules whose train/eval mode is monitored, mapped to whether each has trained."""
        self.histories: weakref.WeakKeyDictionary[Any, _History] = weakref.WeakKeyDictionary()
        self.loop = Loop()
        self.batches = 0
        self._touched: deque[Iteration] = deque(maxlen=64)
        """The iterations that were read since the last forward pass, with the latest at the end."""
        self._chosen: list[Iteration] = []
        self._trained: list[Iteration] = []
        """The iterations used by the last forward pass, and by the last backward pass."""
        self.hold = internals.Change(self._install).hold
        """Patches the data loaders until every handle that it returned has been removed."""

    def _install(self) -> Callable[[], None]:
        patches = patches_of_loaders(lambda loader: Iteration(self, loader))
        holders = [patch.hold() for patch in patches]
        process().loops.take(self.loop, BatchInfo())

        def undo() -> None:
            self.loop.batch = BatchInfo()
            self._modules.clear()
            self._chosen = []
            self._trained = []
            process().loops.end(self.loop)
            for holder in holders:
                holder.remove()

        return undo

    def add_module(self, module: nn.Module) -> None:
        """Register a newly wrapped module, so that its train/eval mode can be monitored."""
        for other, has_trained in list(self._modules.items()):
            # The model of a finished training usually stays in training mode.
            if has_trained:
                del self._modules[other]
        self._modules[module] = False

    def begin_epoch(self, dataset: Any, samples: int) -> Epoch:
        """Start an epoch with global batch size `samples`, splitting its batches if it trains."""
        is_training = any(layer.training for module in self._modules for layer in module.modules())
        epoch = self.division.begin_epoch(dataset, in_training_mode=is_training)
        if trainer.is_fetching_for_training():
            epoch.is_divided = True
        epoch.full = (samples // self.workers,) * self.workers
        if epoch.is_divided:
            self.division.divide(epoch, samples)
        return epoch

    def touch(self, iteration: Iteration) -> None:
        """Record that the script has just read from this DataLoader iteration."""
        if iteration.is_divided:
            self.batches += 1
        is_latest = bool(self._touched) and self._touched[-1] is iteration
        if not is_latest and (iteration.is_divided or torch.is_grad_enabled()):
            self._touched.append(iteration)

    def _choose(self, touched: list[Iteration]) -> list[Iteration]:
        """Return the DataLoader iterations that most likely supplied the current batch."""
        for iteration in touched:
            iteration.unused = 0
        likely = [iteration for iteration in touched if iteration.may_train]
        running = [iteration for iteration in likely if iteration.is_divided and iteration.is_open]
        earlier = [iteration for iteration in self._chosen if iteration.may_train] or self._trained
        # A script that reads ahead may have reached the end of its first loop already.
        whole = [
            iteration
            for iteration in touched
            if iteration.epoch is not None and iteration.epoch.own_sampler
        ]
        self._chosen = running or likely[-1:] or earlier or whole[-1:]
        return self._chosen

    def note_training(self, module: nn.Module, batch: Batch) -> None:
        """Record that a backward pass of `module` is starting for `batch`."""
        self.loop.batch = batch.info
        self._trained = self._chosen
        for iteration in self._trained:
            if iteration.epoch is not None and iteration.is_divided:
                self.division.remember(iteration.epoch)
                if batch.info.counts == batch.epoch.full:
                    self.division.changed.note_training(iteration.epoch.full)
        self._modules[module] = True

    def batch_for(self, inputs: Any) -> Batch:
        """Return the batch that the inputs of a forward pass came from.

        Raises:
            UserError: the correct gradient weight for these inputs cannot be determined.
        """
        refusal = self.division.refusal
        shapes = _shapes(inputs)
        touched = [self._touched.popleft() for _ in range(len(self._touched))]
        fresh = [iteration for iteration in touched if iteration.unused]
        found = {iteration: iteration.batch_for(shapes) for iteration in self._choose(touched)}
        if not found:
            raise refusal(*_OWN_BATCHES)
        batches = list(found.values())
        if batches[0].epoch.own_sampler:
            # No split loader is running, so the inputs are weighted as without `--shares`.
            return batches[0]
        if not all(weigh_alike(batch.info.counts, batches[0].info.counts) for batch in batches):
            advice = "give both loaders the same batch size and drop_last=True"
            raise refusal(
                "trains on two data loaders whose batches are split differently between the "
                "workers",
                advice,
            )
        if _has_undivided_input(shapes, fresh, found):
            advice = (
                "give every training loader a DistributedSampler and use all of them from the "
                "first step"
            )
            raise refusal(
                "also trains on a data loader that is not split between the workers", advice
            )
        together = sum(batch.info.samples for batch in batches)
        for iteration, batch in found.items():
            if any(iteration.may_have_given(shapes, n) for n in (batch.info.samples, together)):
                if iteration.seems_split(shapes, batch.info):
                    # The batch has tensors of other lengths too, so we cannot be sure.
                    self.division.changed.warn(
                        f"{self.division.shares.option} weights each worker's gradients by the "
                        "size of its whole batch, but the script appears to split its batches. "
                        f"Either {WHOLE_BATCHES}, or leave out the shares."
                    )
                return batch
        what = (
            f"passes inputs of shape {tuple(shapes[0])} to the model when the batch has {together} "
            "samples"
        )
        raise refusal(what, WHOLE_BATCHES)


_loaders: Loaders | None = None


def loaders_for(division: Division) -> Loaders:
    """Return the process-wide DataLoader tracker, creating it on the first call."""
    global _loaders
    if _loaders is None:
        _loaders = Loaders(division)
    _loaders.division = division
    return _loaders
