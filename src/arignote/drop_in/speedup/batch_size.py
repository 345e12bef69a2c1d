"""Print the global batch size once, within the first steps.

Each worker counts the samples that it loads between optimizer steps and sends the counts to worker
0, because a script may give each worker a different batch size. These messages never block.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Sequence
from statistics import fmean, median_low

from arignote.base import wording
from arignote.base.internals.optimizers import loss_scale_of_caller
from arignote.comm.notes import Notes
from arignote.drop_in.frameworks import global_batch
from arignote.drop_in.frameworks.global_batch import Recipe

_COUNTED_STEPS = 3
"""The median of this many steps ignores a step that also loads batches for an evaluation."""
_LAST_STEP = 8
"""After this step, worker 0 no longer expects the counts of the other workers."""


class BatchCounter:
    """Counts the samples in the first steps of one worker.

    Attributes:
        is_pending: whether this worker still has counts to send, or the message to print.
    """

    def __init__(self, notes: Notes, rank: int, workers: int) -> None:
        self._notes, self._rank, self._workers = notes, rank, workers
        self._owner: Callable[[], object] = lambda: None
        self._recipe: Recipe | None = None
        self._steps = 0
        self._samples = 0
        self._loss_scale = 0.0
        self._counts: dict[int, list[int]] = defaultdict(list)
        self.is_pending = False

    def start(self) -> None:
        """Start counting samples, unless counting has already begun."""
        self.is_pending |= not self._steps

    def note_batch(self, samples: int) -> None:
        """Count a batch; `samples` is the global batch size implied by this worker's loader."""
        self._samples += samples

    def note_count(self, rank: int, samples: int) -> None:
        """On worker 0, record the samples that a worker counted in one step."""
        self._counts[rank].append(samples)

    def after_step(self, owner: object) -> None:
        """End a step and report its sample count. Only the first optimizer's steps are counted."""
        if (first := self._owner()) is None:
            self._owner = weakref.ref(owner)
            self._recipe = global_batch.recipe_of_caller()
        elif first is not owner:
            return
        samples, self._samples = self._samples, 0
        earlier_scale, self._loss_scale = self._loss_scale, loss_scale_of_caller()
        if self._loss_scale < earlier_scale:
            return  # The count includes the samples of steps that a GradScaler has skipped.
        self._steps += 1
        # The count of the first step is unreliable, because loaders may prefetch batches.
        if not 1 < self._steps <= 1 + _COUNTED_STEPS:
            return
        if self._rank == 0:
            self.note_count(0, samples)
        else:
            self._notes.send([0], samples)
            self.is_pending = self._steps <= _COUNTED_STEPS

    def take_message(self, hosts: Sequence[str], *, is_last_chance: bool) -> str:
        """On worker 0, return the global batch size message once it is due, and otherwise ""."""
        counts = [self._counts[rank] for rank in range(self._workers)]
        is_complete = all(len(own) == _COUNTED_STEPS for own in counts)
        if not (self._steps and (is_complete or is_last_chance or self._steps >= _LAST_STEP)):
            return ""
        self.is_pending = False
        # Compare the same steps of all workers, even if the last messages have not arrived.
        steps = min(map(len, filter(None, counts)), default=0)
        usual = [median_low([*filter(None, own[:steps])] or [0]) for own in counts if own]
        return describe(usual, hosts, self._recipe)


def describe(counts: Sequence[int], hosts: Sequence[str], recipe: Recipe | None) -> str:
    """Return a message that states the global batch size, or "" if that size is unknown.

    Args:
        counts: the global batch size according to each worker's loader; 0 if it is unknown.
        hosts: the host of each worker.
        recipe: the framework's settings on worker 0, if they are known.
    """
    workers, is_counted = len(hosts), bool(counts) and all(counts)
    if is_counted and len(set(counts)) > 1:
        return wording.global_batch(round(fmean(counts))) if len(counts) == workers else ""
    if recipe is not None:
        return wording.global_batch(
            workers * recipe.batch * recipe.accumulation,
            f"{workers} workers",
            f"batch size {recipe.batch:,}" if recipe.batch else "the per-worker batch size",
            f"gradient accumulation {recipe.accumulation:,}",
            settings=recipe.settings_for(workers, hosts.count(hosts[0])),
        )
    if not is_counted:
        return ""
    each = f"{counts[0] // workers:,} per worker"
    return wording.global_batch(counts[0], f"{workers} workers", each)
