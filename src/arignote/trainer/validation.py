"""Distributed validation of a `Model`: each worker evaluates a shard, and all get the metrics."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch

from arignote.base.errors import ArignoteError
from arignote.base.seeds import load_random_state, random_state
from arignote.comm.base import Communicator
from arignote.comm.objects import allgather_over
from arignote.config.settings import Settings
from arignote.data.base import Batch, Dataset, map_batch, tensors_in
from arignote.data.loading.pool import SampleRequest
from arignote.data.sharding import worker_slice
from arignote.engine.logical import LogicalWorkers
from arignote.models.base import Model
from arignote.trainer import own_metrics
from arignote.trainer.attributes import Attributes
from arignote.trainer.feed import DeviceTransform, Feed
from arignote.trainer.own_metrics import Accumulated, Leftovers, NotWholeError, Piece
from arignote.trainer.scores import Scores

_WHAT = "the end of the validation"
_TOP = {"error": 1, "error_top5": 5}


class ValidatedTask(Protocol):
    """The interface that `Validation` needs from a task, which `TorchTask` implements."""

    model: Model
    settings: Settings
    device: torch.device
    comm: Communicator
    logical: LogicalWorkers | None
    workers: int
    dataset: Dataset
    feed: Feed
    transform: DeviceTransform
    scores: Scores
    attributes: Attributes

    def loss(self, batch: Batch) -> torch.Tensor:
        """Call the model's `loss`, capturing the module's outputs in `self.scores`."""

    def report_bad_input(self, loss: float, batch: Batch, request: SampleRequest) -> None:
        """If a loss is not finite because of a bad sample, warn once and name the sample."""

    def warn(self, message: str) -> None:
        """Issue a warning, unless the same warning was already issued."""


@dataclass
class _Part:
    """The partial validation results for one worker's shard."""

    is_complete: bool = True
    terms: list[tuple[str, float, float]] = field(default_factory=list)
    """A (metric name, sum, count) tuple for each batch and metric."""
    classes: Counter[str] = field(default_factory=Counter)
    pieces: list[Piece] = field(default_factory=list)
    not_whole: str = ""
    """Why `pieces` could not be collected, or empty if they were."""
    states: dict[str, list[list[torch.Tensor]]] = field(default_factory=dict)
    averages_own: bool = False


class Validation:
    """Runs validation for a task's model, which the caller must first put in eval mode.

    Attributes:
        classes: how often each class occurred in the last validation.
    """

    def __init__(self, task: ValidatedTask) -> None:
        self._task, self._model = task, task.model
        self.classes = Counter[str]()
        self._has_own = type(task.model).metrics is not Model.metrics
        self._not_whole = ""
        """Why `Model.metrics` is called for each batch; empty if it sees the whole set."""
        self._is_first = True
        self._examples: dict[str, Any] = {}

    @torch.no_grad()
    def run(self, stopping: Callable[[], bool]) -> dict[str, float] | None:
        """Return the validation metrics, or None if interrupted. All ranks must call this."""
        tries_whole = self._has_own and not self._not_whole
        # A second pass must leave the same state as a single pass, or a resumed run would differ.
        drawn_from = random_state() if tries_whole else {}
        undo = self._task.attributes.snapshot() if tries_whole and self._is_first else None
        leftovers = Leftovers(self._model) if tries_whole else None
        parts = self._all_parts(stopping, leftovers)
        if not all(part.is_complete for part in parts):
            return None
        self._is_first = False
        self.classes = sum((part.classes for part in parts), Counter[str]())
        metrics = _means(parts)
        if leftovers is None:
            return metrics | self._accumulated(parts)
        own, self._not_whole = self._of_whole_set(parts, leftovers)
        if not self._not_whole:
            return metrics | own
        load_random_state(drawn_from)
        if undo is not None:
            undo()
        return self.run(stopping)

    def _all_parts(self, stopping: Callable[[], bool], leftovers: Leftovers | None) -> list[_Part]:
        task, validate = self._task, partial(self._part, stopping, leftovers)
        if task.logical is None:
            return allgather_over(task.comm, validate(task.comm.rank), _WHAT)
        # A validation that is interrupted and repeated must not advance the random states.
        return task.logical.gather_objects(task.logical.in_turns(validate, undo=True), _WHAT)

    def _requests(self, samples: slice) -> list[SampleRequest]:
        size = self._task.settings.train.validation_batch_size
        return [
            SampleRequest("validation", 0, np.arange(start, min(start + size, samples.stop)))
            for start in range(samples.start, samples.stop, size)
        ]

    def _part(self, stopping: Callable[[], bool], leftovers: Leftovers | None, rank: int) -> _Part:
        task, part, accumulated = self._task, _Part(), Accumulated()
        whole_samples = task.dataset.validation_size
        requests = self._requests(worker_slice(whole_samples, rank=rank, workers=task.workers))
        for number, request in enumerate(requests, 1):
            if stopping():
                part.is_complete = False
                break
            batch = task.feed.load(request)
            task.feed.prefetch("validation", requests[number:])
            batch = task.transform(batch)
            with leftovers.watched() if leftovers and number == 1 else nullcontext():
                loss = float(task.loss(batch))
            task.report_bad_input(loss, batch, request)
            self._add_built_in(part, loss, batch)
            if leftovers is None and self._has_own:
                self._add_own(part, batch, accumulated)
            elif leftovers is not None and not part.not_whole:
                try:
                    part.pieces.append(Piece.of(task.scores.outputs, batch.targets, whole_samples))
                except NotWholeError as error:
                    part.pieces, part.not_whole = [], str(error)
        part.states = accumulated.take()
        self._examples |= accumulated.examples
        return part

    def _add_built_in(self, part: _Part, loss: float, batch: Batch) -> None:
        task, samples = self._task, len(batch.targets)
        counted, terms = task.scores.counted(batch.targets), self._model._take_terms()
        targets = samples if counted is None else int(counted[1].count_nonzero())
        count: float = sum(term.count for term in terms) if terms else samples
        if counted is not None and not terms:
            is_padded = targets < counted[1].numel()
            if is_padded and task.scores.is_mean_of(loss, *counted):
                count = samples * targets / counted[1].numel()
        part.terms.append(("loss", loss * count if count else 0.0, count))
        for name, k in _TOP.items():
            hits = math.nan if counted is None else float(task.scores.hits(*counted, k))
            part.terms.append((name, targets - hits, targets))
        if counted is not None:
            classes, counts = torch.unique(counted[0][counted[1]], return_counts=True)
            part.classes.update(dict(zip(map(str, classes.tolist()), counts.tolist(), strict=True)))
        elif task.scores.is_ambiguous and not batch.targets.is_floating_point():
            task.warn(
                f"{type(self._model).__name__}.loss calls the module several times, but never "
                "directly on batch.inputs. As a result, accuracy is not reported, and metrics() "
                "receives the outputs of the last call. Preprocess the inputs in the module or in "
                "the dataset instead."
            )

    def _add_own(self, part: _Part, batch: Batch, accumulated: Accumulated) -> None:
        outputs, samples = self._task.scores.outputs, len(batch.targets)
        values = {str(name): v for name, v in self._model.metrics(outputs, batch).items()}
        stateful = {name: v for name, v in values.items() if own_metrics.is_torchmetric(v)}
        accumulated.add(stateful, outputs, batch)
        # The model's own metric replaces a built-in one of the same name.
        built_in = len(part.terms) - 1 - len(_TOP)
        part.terms[built_in:] = [term for term in part.terms[built_in:] if term[0] not in values]
        for name in (name for name in values if name not in stateful):
            mean = own_metrics.number(self._model, name, values[name])
            part.terms.append((name, mean * samples, samples))
            part.averages_own = True

    def _accumulated(self, parts: list[_Part]) -> dict[str, float]:
        """Compute torchmetrics results, and warn if other metrics were averaged over batches.

        All ranks must call this.
        """
        if any(part.averages_own for part in parts):
            self._task.warn(
                f"{type(self._model).__name__}.metrics cannot be computed on the whole validation "
                f"set ({self._not_whole}), so its results are averaged over batches. This is "
                "incorrect for metrics such as F1 or AUC, so return a torchmetrics metric for "
                "those."
            )
        if not any(part.states for part in parts):
            return {}
        values = {}
        # Worker 0 always gets the first batch, so it has an instance of every metric.
        if self._task.comm.rank == 0:
            for name, metric in self._examples.items():
                states = [state for part in parts for state in part.states.get(name, ())]
                value = own_metrics.computed(metric, states)
                values[name] = own_metrics.number(self._model, name, value)
        return allgather_over(self._task.comm, values, _WHAT)[0]

    def _of_whole_set(
        self, parts: list[_Part], leftovers: Leftovers
    ) -> tuple[dict[str, float], str]:
        """Call `Model.metrics` on the whole validation set, and return its results and any error.

        All ranks must call this, so that any state that `metrics` stores is the same everywhere.
        """
        values, why_not = {}, next((part.not_whole for part in parts if part.not_whole), "")
        pieces = [piece for part in parts for piece in part.pieces]
        if pieces and not why_not:
            try:
                values = self._call_with(pieces, leftovers)
            except NotWholeError as error:
                why_not = str(error)
        everyone = allgather_over(self._task.comm, (values, why_not), _WHAT)
        return everyone[0][0], next((reason for _, reason in everyone if reason), "")

    def _call_with(self, pieces: list[Piece], leftovers: Leftovers) -> dict[str, float]:
        task, classes = self._task, len(getattr(self._task.dataset, "classes", ()))
        targets, outputs = own_metrics.concatenated(pieces, classes, task.device)
        batch, accumulated = own_metrics.WholeBatch.of(targets, self._whole_inputs), Accumulated()
        try:
            with leftovers.hidden():
                values = {str(n): v for n, v in self._model.metrics(outputs, batch).items()}
                stateful = {n: v for n, v in values.items() if own_metrics.is_torchmetric(v)}
                accumulated.add(stateful, outputs, batch)
            for name, states in accumulated.take().items():
                values[name] = own_metrics.computed(accumulated.examples[name], states)
            return {name: own_metrics.number(self._model, name, v) for name, v in values.items()}
        except Exception as error:
            # Fall back to per-batch calls. If `metrics` fails there too, that error ends the run.
            text = str(error) if isinstance(error, ArignoteError) else repr(error)
            raise NotWholeError(f"it raised {' '.join(text.split())[:120]}") from None

    def _whole_inputs(self) -> Batch:
        """Reload all validation inputs as one batch, which is faster than gathering them.

        Returns meta tensors if the inputs are too large or differ in shape.
        """
        task, samples = self._task, self._task.dataset.validation_size
        batches: list[Batch] = []
        for request in self._requests(slice(0, samples)):
            batch = task.transform(task.feed.load(request))
            batches.append(map_batch(torch.clone, batch))
            sample_bytes = sum(t.nbytes for t in tensors_in(batch.inputs)) / len(request.indices)
            shapes = [[t.shape[1:] for t in tensors_in(b.inputs)] for b in (batches[0], batch)]
            if sample_bytes * samples > own_metrics.MOST_BYTES or shapes[0] != shapes[1]:
                return map_batch(lambda t: t.new_empty(samples, *t.shape[1:], device="meta"), batch)
        return map_batch(lambda *parts: torch.cat(parts), *batches)


def _means(parts: list[_Part]) -> dict[str, float]:
    sums: dict[str, list[tuple[float, float]]] = {name: [] for name in ("loss", *_TOP)}
    for name, total, count in (term for part in parts for term in part.terms):
        sums.setdefault(name, []).append((total, count))
    return {name: _mean(terms) for name, terms in sums.items()}


def _mean(terms: list[tuple[float, float]]) -> float:
    count = sum(count for _, count in terms)
    return sum(total for total, _ in terms) / count if count else math.nan
