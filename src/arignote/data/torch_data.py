"""Adapt a user's map-style PyTorch datasets and DataLoaders to Arignote's `Dataset` interface."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, Subset, default_collate, default_convert

from arignote.base.errors import DataError, UserError
from arignote.base.log import ONCE, logger
from arignote.data.base import Batch, Dataset, DictBatch, Split, as_batch, tensors_in
from arignote.data.class_numbers import classes_of, renumbering
from arignote.data.draws import (
    global_generators_restored,
    sample_bits,
    seed_global_generators,
)
from arignote.data.sharding import Indices
from arignote.data.torch_samplers import drops_last, selected, selects_others

_IGNORED = -100
"""`ignore_index` of torch's cross entropy."""
_TRIED_BATCHES, _TRIED_ITEMS = 8, 4
"""The number and size of the batches on which a `collate_fn` is compared with plain stacking."""
_only_validates = ContextVar("only_validates", default=False)


@contextmanager
def only_for_validation() -> Iterator[None]:
    """Make `TorchData` accept any training DataLoader in this context, for evaluation-only use."""
    token = _only_validates.set(True)
    try:
        yield
    finally:
        _only_validates.reset(token)


def follows_drop_last(dataset: Dataset) -> bool:
    """Return whether the user's training DataLoader drops the last incomplete batch."""
    return isinstance(dataset, TorchData) and getattr(dataset, "_drops_last", False)


def selections(dataset: Dataset) -> dict[Split, tuple[DataLoader[Any], Subset[Any]]]:
    """Return the (DataLoader, Subset) pair for each split whose sampler selects a subset."""
    return getattr(dataset, "_selections", {}) if isinstance(dataset, TorchData) else {}


def ignore_sampler(dataset: Any, split: Split) -> None:
    """Make a `TorchData` use all samples of `split`, ignoring the subset that its sampler chose."""
    if split in selections(dataset):
        dataset._splits[split] = dataset._selections.pop(split)[1].dataset
        dataset.train_size, dataset.validation_size = map(len, dataset._splits.values())
    dataset._ignored_samplers.append(split)
    notes = (note for note in dataset.reading.notes if f"the {split} set" not in note)
    dataset.reading = replace(dataset.reading, notes=tuple(notes))


def outdated_samplers(dataset: Dataset, epoch: int) -> Iterator[str]:
    """Yield a warning for each sampler that now selects samples outside its initial subset."""
    for split, (loader, subset) in selections(dataset).items():
        if selects_others(loader, subset, epoch):
            yield (
                f"the sampler of the {split} set now selects different samples than before, but "
                f"the run keeps using the {len(subset):,} samples that it selected at first. To "
                "use all samples, pass the DataLoader's dataset to TorchData instead."
            )


def checksum_of_subsets(dataset: Dataset) -> int:
    """Return a checksum of the indices that a user's Subsets or samplers select."""
    splits = getattr(dataset, "_splits", {}) if isinstance(dataset, TorchData) else {}
    checksum = 0
    for subset in (one for one in splits.values() if type(one) is Subset):
        # A Subset may also select by keys.
        with suppress(TypeError, ValueError):
            checksum = zlib.crc32(np.asarray(subset.indices, np.int64).tobytes(), checksum)
    return checksum


class TorchData(Dataset):
    """Wraps a training and a validation map-style PyTorch dataset for use with `arignote train`.

    Any object with `__getitem__` and `__len__` works. Each item is an (input, target) pair of
    tensors, arrays or numbers. The target is a class index, or floats for regression. Floats are
    converted to float32, as are uint8 and boolean inputs; other integers are converted to int64.
    The global torch (CPU), NumPy and `random` generators are seeded for each item from (seed,
    epoch, index), or from the index alone in validation, and are restored afterwards. If you pass a
    `DataLoader`, Arignote uses the samples that it selects, and follows its `drop_last` in
    training.

    An input may also be a dict, and so may a whole item, with the target under `labels` or `label`.
    In a dict, lists are converted to tensors, booleans are kept, and strings are dropped.
    """

    sample_name = "samples"

    def __init__(self, train: Any, validation: Any, *, classes: Iterable[object] = ()) -> None:
        """Validate the datasets. `classes` lists the class names and defaults to `train.classes`.

        Raises:
            UserError: class names are missing, a dataset does not support indexing, a DataLoader
                weights or modifies its samples, or the validation set has classes that are not
                in the training set.
            DataError: a dataset is empty, or its first item has an unsupported structure.
        """
        if _only_validates.get() and isinstance(train, DataLoader):
            # The model's `build` may read the size of the training set.
            with suppress(UserError):
                train = _map_style("train", train)
            train = train.dataset if isinstance(train, DataLoader) else train
        self._drops_last = isinstance(train, DataLoader) and drops_last(train)
        self._splits: dict[Split, Any] = {
            "train": _map_style("train", train),
            "validation": _map_style("validation", validation),
        }
        self.train_size, self.validation_size = map(len, self._splits.values())
        names = () if isinstance(classes, (str, int)) else tuple(classes)
        ours, theirs = map(_whole, self._splits.values())
        self.classes = tuple(map(str, names or classes_of(ours)))
        count = len(self.classes)
        self._numbers = renumbering(ours, theirs, count, lambda: _labels_in(theirs, count))
        first = self.train_batch(np.zeros(1, np.int64), seed=0, epoch=0)
        if not (self.classes or first.targets.is_floating_point() or isinstance(first, DictBatch)):
            raise UserError(
                'TorchData: classes must contain a name for each class, such as classes=["cat", '
                f'"dog"] or classes=range(10), but got classes={classes!r}'
            )
        self.sample_shape = tuple(tensors_in(first.inputs)[0].shape[1:])
        self._selections: dict[Split, tuple[DataLoader[Any], Subset[Any]]] = {}
        self._ignored_samplers: list[Split] = []
        for split, given in zip(self._splits, (train, validation), strict=True):
            if isinstance(given, DataLoader):
                self._check_collate_fn(split, given)
                if (taken := self._splits[split]) is not given.dataset:
                    self._selections[split] = given, taken
                    self.reading = self.reading.noting(
                        f"the sampler of the {split} set selects {len(taken):,} of "
                        f"{len(taken.dataset):,}"
                    )

    def _check_collate_fn(self, split: Split, loader: DataLoader[Any]) -> None:
        """Raise a `UserError` if the DataLoader's `collate_fn` does not simply stack the items."""
        if loader.collate_fn in (default_collate, default_convert):
            return

        def collate(items: list[Any]) -> Any:
            if loader.batch_sampler is None:
                # With batch_size=None, it gets what the dataset has returned.
                return _collated([loader.collate_fn(item) for item in items])
            return loader.collate_fn(items)

        dataset = self._splits[split]
        indices = np.linspace(0, len(dataset) - 1, _TRIED_BATCHES * _TRIED_ITEMS).astype(int)
        with global_generators_restored():
            for some in indices.reshape(_TRIED_ITEMS, _TRIED_BATCHES).T.tolist():
                added = _added_tensors(collate, [dataset[index] for index in some])
                if added is None:
                    raise UserError(
                        f"TorchData: the DataLoader of the {split} set has a collate_fn that does "
                        "more than stack the items, which is not supported. Pad or transform each "
                        "item in __getitem__, or transform the batch in the model's loss method."
                    )
        if added:
            logger.warning(
                f"the collate_fn of the {split} set adds tensors that are not passed to the "
                "model. If the model needs them, add them to each item in __getitem__.",
                extra=ONCE,
            )

    def train_batch(self, indices: Indices, *, seed: int, epoch: int) -> Batch:
        return self._batch("train", indices, seed=seed, epoch=epoch)

    def validation_batch(self, indices: Indices) -> Batch:
        return self._batch("validation", indices, seed=0, epoch=0)

    def _batch(self, split: Split, indices: Indices, *, seed: int, epoch: int) -> Batch:
        """Load the items at `indices` and collate them into a batch of tensors.

        Raises:
            DataError: an item is not a pair or a dict, shapes differ, or a target is out of range.
        """
        items, bits = [], sample_bits(indices, seed=seed, epoch=epoch)
        with global_generators_restored():
            for index, own_bits in zip(indices.tolist(), bits.tolist(), strict=True):
                seed_global_generators(own_bits)
                item = self._splits[split][index]
                is_pair = isinstance(item, (tuple, list)) and len(item) == 2
                if not (is_pair or isinstance(item, Mapping)):
                    raise DataError(
                        f"item {index} of the {split} set is a {type(item).__name__}, but each "
                        "item must be an (input, target) pair or a dict"
                    )
                items.append(item)
        try:
            batch = as_batch(_collated(items))
            targets = _as_numbers(batch.targets, bytes_are_numbers=False)
        except (TypeError, ValueError, RuntimeError, AttributeError, KeyError) as error:
            reason = str(error).partition("\n")[0]
            raise DataError(
                f"cannot batch the items of the {split} set ({reason}). They must be tensors, "
                "arrays or numbers of the same shape. For images, add ToTensor() to the transform. "
                "For text, pad to a fixed length."
            ) from None
        if split == "validation" and self._numbers and not targets.is_floating_point():
            own = targets.clone()
            for label in self._numbers.keys() & np.unique(own.cpu()).tolist():
                targets[own == label] = self._numbers[label]
        if self.classes and targets.ndim == 1 and not targets.is_floating_point():
            wrong = ((targets < 0) | (targets >= len(self.classes))) & (targets != _IGNORED)
            if wrong.any():
                place = int(wrong.int().argmax())
                raise DataError(
                    f"item {indices[place]} of the {split} set has target {targets[place]}, which "
                    f"is outside the range 0..{len(self.classes) - 1}. List all classes in the "
                    "classes argument."
                )
        return batch._replace(targets=targets)


def _whole(dataset: Any) -> Any:
    return _whole(dataset.dataset) if type(dataset) is Subset else dataset


def _labels_in(dataset: Any, count: int) -> set[int]:
    """Return the distinct integer labels in `dataset`, ignoring one-hot and multi-hot targets."""
    reader = getattr(type(dataset).__getitem__, "__module__", "")
    if reader == "torchvision.datasets.folder":
        # Read the labels directly, to avoid decoding every image.
        return {int(label) for _, label in dataset.samples}
    labels: set[int] = set()
    with global_generators_restored():
        for index in range(len(dataset)):
            seed_global_generators(index)
            # Ignore broken items: a Subset may exclude them, and otherwise loading reports them.
            with suppress(Exception):
                targets = as_batch(_collated([dataset[index]])).targets
                if not targets.is_floating_point():
                    found = {*np.unique(targets.cpu()).tolist()}
                    labels |= set() if targets.shape == (1, count) and found <= {0, 1} else found
    return labels


def _added_tensors(collate: Any, items: list[Any]) -> int | None:
    """Return how many extra tensors `collate` adds to a batch, or None if it alters the data.

    `collate` may rename the tensors, since the model gets a `Batch` anyway, but must not swap them.
    """
    try:
        ours, theirs = _collated(items), collate(items)
        own, other = (dict(b if isinstance(b, Mapping) else enumerate(b)) for b in (ours, theirs))
    except TypeError, ValueError, RuntimeError, AttributeError, KeyError:
        return None
    pairs = [(ours, theirs), *((own[key], other[key]) for key in own.keys() & other.keys())]
    is_kept = all(_are_among(*pair) for pair in pairs)
    return len(tensors_in(theirs)) - len(tensors_in(ours)) if is_kept else None


def _are_among(ours: Any, theirs: Any) -> bool:
    """Return whether every tensor in `ours` equals a distinct tensor in `theirs`."""
    other = tensors_in(theirs)
    for first in map(_as_numbers, tensors_in(ours)):
        is_same = [
            first.shape == second.shape and first.allclose(second.to(first), 0, 0, equal_nan=True)
            for second in other
        ]
        if not any(is_same):
            return False
        del other[is_same.index(True)]
    return True


def _as_numbers(tensor: torch.Tensor, *, bytes_are_numbers: bool = True) -> torch.Tensor:
    """Cast floats to float32 and integers to int64. By default, uint8 and bool become float32."""
    is_byte = tensor.dtype in (torch.uint8, torch.bool)
    is_number = tensor.is_floating_point() or (is_byte and bytes_are_numbers)
    return tensor.to(torch.float32 if is_number else torch.int64)


def _collated(items: list[Any]) -> Any:
    if isinstance(items[0], Mapping):
        return _collated_dicts(items)
    inputs, targets = (list(part) for part in zip(*items, strict=True))
    if isinstance(inputs[0], Mapping):
        return _collated_dicts(inputs), default_collate(targets)
    return _as_numbers(default_collate(inputs)), default_collate(targets)


def _collated_dicts(items: list[Mapping[str, Any]]) -> dict[str, torch.Tensor]:
    columns = {}
    for key in (key for key, value in items[0].items() if not isinstance(value, str)):
        column = torch.stack([torch.as_tensor(item[key]) for item in items])
        is_kept = column.dtype == torch.bool or key in ("labels", "label")
        columns[key] = column if is_kept else _as_numbers(column)
    if not columns.keys() - {"labels", "label"}:
        raise ValueError(f"the dict with keys {', '.join(items[0])} has only strings as inputs")
    return columns


def _map_style(split: Split, given: Any) -> Any:
    """Return the map-style dataset for `given`, which is either a dataset or a DataLoader.

    If the DataLoader's sampler selects only some samples, return a `Subset`.
    """
    dataset: Any = given.dataset if isinstance(given, DataLoader) else given
    has_items = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if isinstance(dataset, IterableDataset) or not has_items:
        raise UserError(
            f"TorchData: the {split} set ({type(dataset).__name__}) does not support indexing. "
            "Pass a map-style torch.utils.data.Dataset with __getitem__ and __len__."
        )
    indices = selected(split, given, len(dataset)) if isinstance(given, DataLoader) else None
    dataset = dataset if indices is None else Subset(dataset, indices)
    if not len(dataset):
        raise DataError(f"TorchData: the {split} set is empty. It must contain at least one item.")
    return dataset
