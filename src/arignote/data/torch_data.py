"""Map-style data sets of PyTorch, as users have them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate

from arignote.base.errors import DataError, UserError
from arignote.data.base import Batch, Dataset, DictBatch, Split, as_batch, tensors_in
from arignote.data.draws import (
    global_generators_restored,
    sample_bits,
    seed_global_generators,
)
from arignote.data.sharding import Indices

_IGNORED = -100
"""`ignore_index` of torch's cross entropy."""


class TorchData(Dataset):
    """Two `torch.utils.data.Dataset`s, or what has `__getitem__` and `__len__`, as a data set.

    An item is a pair of an input and a target, each a tensor, an array or a number. A target is a
    class number, or floats (regression; then there are no classes). Floats, and bytes and booleans
    of inputs, become float32, other whole numbers int64. The global generators of torch (on the
    CPU), NumPy and `random` are seeded for each item by (seed, epoch, index), in validation by
    index alone, and restored afterwards. Of a `DataLoader` only its data set is used.

    An input may also be a dict of these, and an item a dict whose target is `labels` or `label`.
    Lists in a dict become tensors, its booleans stay booleans, and its texts are left out.
    """

    sample_name = "samples"

    def __init__(self, train: Any, validation: Any, *, classes: Iterable[object] = ()) -> None:
        """Look at the first item; `classes` are names, by default `train.classes`.

        Raises:
            UserError: targets are class numbers without names, or a data set cannot be asked for an
                item by number.
            DataError: a data set is empty, or its first item is not of the form.
        """
        self._splits: dict[Split, Any] = {
            "train": _map_style("train", train),
            "validation": _map_style("validation", validation),
        }
        self.train_size, self.validation_size = map(len, self._splits.values())
        names = () if isinstance(classes, (str, int)) else tuple(classes)
        names = names or getattr(self._splits["train"], "classes", ())
        self.classes = tuple(map(str, names))
        first = self.train_batch(np.zeros(1, np.int64), seed=0, epoch=0)
        if not (self.classes or first.targets.is_floating_point() or isinstance(first, DictBatch)):
            raise UserError(
                f"TorchData: got classes={classes!r}, expected a name for each class, such as "
                'classes=["cat", "dog"] or classes=range(10)'
            )
        self.sample_shape = tuple(tensors_in(first.inputs)[0].shape[1:])

    def train_batch(self, indices: Indices, *, seed: int, epoch: int) -> Batch:
        return self._batch("train", indices, seed=seed, epoch=epoch)

    def validation_batch(self, indices: Indices) -> Batch:
        return self._batch("validation", indices, seed=0, epoch=0)

    def _batch(self, split: Split, indices: Indices, *, seed: int, epoch: int) -> Batch:
        """The items `indices` as tensors.

        Raises:
            DataError: an item is no pair, or items differ in shape, or a target is no class.
        """
        items, bits = [], sample_bits(indices, seed=seed, epoch=epoch)
        with global_generators_restored():
            for index, own_bits in zip(indices.tolist(), bits.tolist(), strict=True):
                seed_global_generators(own_bits)
                item = self._splits[split][index]
                is_pair = isinstance(item, (tuple, list)) and len(item) == 2
                if not (is_pair or isinstance(item, Mapping)):
                    raise DataError(
                        f"item {index} of the {split} set is a {type(item).__name__}, expected a "
                        "pair (input, target) or a dict"
                    )
                items.append(item)
        try:
            batch = as_batch(_collated(items))
            targets = _as_numbers(batch.targets, bytes_are_numbers=False)
        except (TypeError, ValueError, RuntimeError, AttributeError, KeyError) as error:
            reason = str(error).partition("\n")[0]
            raise DataError(
                f"items of the {split} set are not tensors, arrays or numbers of one shape (for "
                f"images, add ToTensor() to the transform; pad texts to one length): {reason}"
            ) from None
        if self.classes and targets.ndim == 1 and not targets.is_floating_point():
            wrong = ((targets < 0) | (targets >= len(self.classes))) & (targets != _IGNORED)
            if wrong.any():
                place = int(wrong.int().argmax())
                raise DataError(
                    f"item {indices[place]} of the {split} set has target {targets[place]}, "
                    f"expected 0..{len(self.classes) - 1}: name all classes in classes=..."
                )
        return batch._replace(targets=targets)


def _as_numbers(tensor: torch.Tensor, *, bytes_are_numbers: bool = True) -> torch.Tensor:
    """Pixels and flags are numbers to compute with; other whole numbers are tokens or classes."""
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
        raise ValueError(f"a dict with {', '.join(items[0])} has no input but texts")
    return columns


def _map_style(split: Split, given: Any) -> Any:
    """The data set, also where its loader is given."""
    dataset: Any = given.dataset if isinstance(given, DataLoader) else given
    has_items = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if isinstance(dataset, IterableDataset) or not has_items:
        raise UserError(
            f"TorchData: the {split} set ({type(dataset).__name__}) cannot be asked for an item by "
            "index: give a torch.utils.data.Dataset with __getitem__ and __len__"
        )
    if not len(dataset):
        raise DataError(f"TorchData: the {split} set is empty: give it an item")
    return dataset
