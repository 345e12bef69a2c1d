"""Helpers for computing a model's custom metrics over the whole validation set.

Metrics such as F1 or AUC cannot be averaged over batches, so `Model.metrics` is called once with
all outputs and targets. If the set is too large, or the method works only on one batch, it is
called per batch instead: numbers are then averaged, and torchmetrics metrics are accumulated.
"""

from __future__ import annotations

import copy
import operator
import pickle
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import islice
from typing import Any

import torch
from torch import nn

from arignote.base.errors import UserError
from arignote.base.internals import changes_of, tree_flatten, tree_unflatten
from arignote.data.base import Batch, DictBatch
from arignote.models.base import OURS, Model

MOST_BYTES = 256 << 20
"""The size limit for the whole set's outputs and targets, and separately for its inputs."""
_MOST_ITEMS = 1000


class NotWholeError(Exception):
    """Raised if `Model.metrics` cannot be computed on the whole validation set at once."""


@dataclass
class Piece:
    """A CPU copy of one batch's outputs and targets. Non-tensor values are replaced by None."""

    samples: int
    leaves: list[torch.Tensor | None]
    skeleton: bytes
    """A pickle of the containers around the leaves."""

    @classmethod
    def of(cls, outputs: Any, targets: torch.Tensor, whole_samples: int) -> Piece:
        """Copy a batch's outputs and targets to the CPU, since the next batch may reuse them.

        Raises:
            NotWholeError: the whole set would be too large, or the outputs cannot be pickled.
        """
        leaves, structure = tree_flatten((targets, outputs))
        tensors = [leaf if isinstance(leaf, torch.Tensor) else None for leaf in leaves]
        sample_bytes = sum(t.nbytes for t in tensors if t is not None and t.ndim) / len(targets)
        if sample_bytes * whole_samples > MOST_BYTES:
            raise NotWholeError(f"the outputs and targets take up more than {MOST_BYTES >> 20} MiB")
        copies = [None if t is None else t.detach().to("cpu", copy=True) for t in tensors]
        try:
            skeleton = pickle.dumps(tree_unflatten(list(range(len(leaves))), structure))
        except pickle.PicklingError, AttributeError:
            raise NotWholeError(
                "the outputs cannot be pickled to send them to other workers"
            ) from None
        return cls(len(targets), copies, skeleton)


def concatenated(pieces: Sequence[Piece], classes: int, device: torch.device) -> tuple[Any, Any]:
    """Concatenate the targets and outputs of all validation batches.

    An output that does not have one row per sample becomes None.

    Raises:
        NotWholeError: the batches do not fit together.
    """
    structure, *others = (tree_flatten(pickle.loads(piece.skeleton))[1] for piece in pieces)
    if any(other != structure for other in others):
        raise NotWholeError("the structure of the module's output differs between batches")
    samples = [piece.samples for piece in pieces]
    targets, *outputs = zip(*(piece.leaves for piece in pieces), strict=True)
    widths = {classes, *targets[0].shape[1:], 1}
    leaves = [_rows(targets, samples, set(samples))]
    if leaves[0] is None:
        raise NotWholeError("the shape of the targets differs between batches")
    leaves += [_rows(parts, samples, widths) for parts in outputs]
    on_device = [None if leaf is None else leaf.to(device) for leaf in leaves]
    whole: tuple[Any, Any] = tree_unflatten(on_device, structure)
    return whole


def _rows(parts: Sequence[Any], samples: list[int], widths: set[int]) -> torch.Tensor | None:
    """Concatenate `parts` if their first dimension is the batch dimension, or else return None.

    Args:
        widths: expected sizes of dimension 1, such as the number of classes. If dimension 1 has
            another size that equals the batch size, the batch dimension is ambiguous.
    """
    if len(parts) == 1:
        only: torch.Tensor | None = parts[0]
        return only
    if any(part is None or not part.ndim or part.shape[1:] != parts[0].shape[1:] for part in parts):
        return None
    # If a sample has several rows (for example, two augmented views), their order is unknown.
    if [len(part) for part in parts] != samples:
        return None
    # With equal batch sizes, a (T, N, K) tensor or an (N, N) similarity matrix can look
    # batch-first.
    second = parts[0].shape[1:2]
    if second and set(samples) == set(second) and second[0] not in widths:
        return None
    return torch.cat(list(parts))


class WholeBatch(DictBatch):
    """The whole validation set as one batch. Inputs are loaded lazily, as few metrics need them."""

    _load: Callable[[], Batch]

    @classmethod
    def of(cls, targets: torch.Tensor, load: Callable[[], Batch]) -> WholeBatch:
        """Create a batch from `targets` whose inputs are loaded on demand by calling `load`."""
        batch = cls(targets, targets)
        batch._load = cache(lambda: load()._replace(targets=targets))
        return batch

    @property
    def inputs(self) -> Any:
        """The inputs of the whole validation set, loaded on first access."""
        return self._load().inputs

    def __iter__(self) -> Iterator[Any]:
        return iter(self._load())

    def __getitem__(self, key: Any) -> Any:
        return self.targets if key in (1, "labels") else self._load()[key]

    def _replace(self, **changes: Any) -> Any:
        return self._load()._replace(**changes)


class _OfOneBatch:
    def __repr__(self) -> str:
        return "<a value that loss() stored for a single batch>"


class Leftovers:
    """Detects per-batch values that `Model.loss` stores for `Model.metrics`, such as `self.kl`.

    When called on the whole validation set, `metrics` would silently report the last batch's value.
    """

    def __init__(self, model: Model) -> None:
        modules = [value for value in vars(model).values() if isinstance(value, nn.Module)]
        layers = {layer for module in modules for layer in module.modules()}
        self._spaces = [vars(model), *map(vars, layers)]
        self._spaces.append(getattr(type(model).metrics, "__globals__", {}))
        self._found: dict[tuple[int, str], dict[str, Any]] = {}

    def _contents(self) -> dict[tuple[int, str], tuple[list[Any], list[int]]]:
        """Capture the model's attributes and globals, with tensor versions, to detect changes."""
        contents = {}
        for number, space in enumerate(self._spaces):
            for name, value in list(space.items()):
                found = [value, *_items_of(value, with_attributes=number == 0)]
                changes = [changes_of(one) for one in found if isinstance(one, torch.Tensor)]
                contents[number, name] = found, changes
        return contents

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Record which attributes and global variables are modified inside the context."""
        before = self._contents()
        yield
        for (number, name), (objects, changes) in self._contents().items():
            were, had = before.get((number, name), ([], []))
            is_same = len(were) == len(objects) and all(
                map(operator.is_, were, objects, strict=False)
            )
            if not ((is_same and had == changes) or name in OURS or name.startswith("__")):
                self._found[number, name] = self._spaces[number]

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Temporarily hide the values that the loss stored, so that using them raises an error."""
        kept = [(space, name, space[name]) for (_, name), space in self._found.items()]
        for space, name, _ in kept:
            space[name] = _OfOneBatch()
        try:
            yield
        finally:
            for space, name, value in kept:
                space[name] = value


def _items_of(value: Any, *, with_attributes: bool) -> list[Any]:
    """Return the last items of a list or a dict, or the attributes of a plain object."""
    if with_attributes and hasattr(value, "__dict__") and not callable(value):
        value = vars(value)
    if isinstance(value, dict):
        return list(islice(reversed(value.values()), _MOST_ITEMS))
    return list(islice(reversed(value), _MOST_ITEMS)) if isinstance(value, list | deque) else []


def is_torchmetric(value: Any) -> bool:
    """Return whether `value` is a `torchmetrics.Metric`, without importing that package."""
    return isinstance(value, getattr(sys.modules.get("torchmetrics"), "Metric", ()))


def number(model: Model, name: str, value: Any) -> float:
    """Return a result of `Model.metrics` as a float.

    Raises:
        UserError: it is not a single number.
    """
    try:
        return float(value)
    except TypeError, ValueError, RuntimeError:
        shape = getattr(value, "shape", None)
        got = type(value).__name__ if shape is None else f"shape {tuple(shape)}"
        raise UserError(
            f"{type(model).__name__}.metrics: {name!r} must be a single number, but got {got}"
        ) from None


class Accumulated:
    """Accumulates the torchmetrics objects that `Model.metrics` returns across batches."""

    def __init__(self) -> None:
        self._metrics: dict[str, list[Any]] = {}
        self._updates: dict[int, int] = {}
        self.examples: dict[str, Any] = {}
        """A copy of each metric object, which is set by `take`."""

    def add(self, metrics: Mapping[str, Any], outputs: Any, batch: Batch) -> None:
        """Register a batch's torchmetrics objects, updating any that the model did not update."""
        before = dict(self._updates)
        for name, metric in metrics.items():
            known = self._metrics.setdefault(name, [])
            is_updated = metric.update_count > before.get(id(metric), 0)
            if not known or (is_updated and id(metric) not in before):
                known.append(metric)
            if not is_updated:
                scores = outputs.get("logits", outputs) if isinstance(outputs, Mapping) else outputs
                known[0].to(batch.targets.device).update(scores, batch.targets)
            self._updates |= {id(one): one.update_count for one in known}

    def take(self) -> dict[str, list[list[torch.Tensor]]]:
        """Return the state tensors of each metric, and reset the metrics."""
        states = {name: list(map(_state_of, known)) for name, known in self._metrics.items()}
        self.examples = {name: copy.deepcopy(known[0]) for name, known in self._metrics.items()}
        for known in self._metrics.values():
            for metric in known:
                metric.reset()
        return states


def _state_of(metric: Any) -> list[torch.Tensor]:
    state = []

    def keep(tensor: torch.Tensor, group: object) -> list[torch.Tensor]:
        state.append(tensor.to("cpu", copy=True))
        return [tensor]

    metric.sync(dist_sync_fn=keep, distributed_available=lambda: True)
    metric.unsync()
    return state


def computed(metric: Any, states: Sequence[list[torch.Tensor]]) -> Any:
    """Compute a torchmetrics `metric` from `states`, merging them as it would across DDP ranks."""
    gathered = zip(*states, strict=True)
    metric.dist_sync_fn = lambda own, group: [part.to(own.device) for part in next(gathered)]
    metric.distributed_available_fn = lambda: True
    return metric.compute()
