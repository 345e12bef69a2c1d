"""Support for sharding DataLoader subclasses that reuse one infinite iterator across epochs.

timm's `MultiEpochsDataLoader` and YOLO's `InfiniteDataLoader` do this to keep their processes
alive. Their iterator has already started on the full data, so sharding must replace it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sized
from contextlib import suppress
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader

from arignote.base.internals import PERSISTENT_ITERATOR


class OneEpoch:
    """A view of an infinitely repeating sampler that yields one epoch of `length` batches."""

    def __init__(self, repeating: Any, repeated: Any, length: int) -> None:
        self._repeating = repeating
        self._length = length
        self.repeated = repeated
        self.sampler = getattr(repeated, "sampler", repeated)
        self.drop_last = getattr(repeated, "drop_last", False)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        return islice(self._repeating, self._length)


def length_of(data: Any) -> int | None:
    """Return the length of `data`, or None if it has none."""
    if not isinstance(data, Sized):
        return None
    try:
        return len(data)
    except TypeError:
        # A DataLoader always has `__len__`, which fails if its dataset or sampler has none.
        return None


def changed(loader: DataLoader[Any], changes: dict[str, Any], kind: Any = None) -> DataLoader[Any]:
    """Return a shallow copy of `loader` with `changes` applied, optionally as class `kind`."""
    # DataLoader forbids setting these attributes, but it is safe before the first iteration.
    own: DataLoader[Any] = object.__new__(kind or type(loader))
    vars(own).update(vars(loader), **{PERSISTENT_ITERATOR: None}, **changes)
    return own


def kept_iterators(loader: DataLoader[Any]) -> list[str]:
    """Return the names of the attributes in which a DataLoader subclass stores an iterator."""
    if type(loader).__iter__ is DataLoader.__iter__:
        return []
    attributes = {
        name: value for name, value in vars(loader).items() if name != PERSISTENT_ITERATOR
    }
    return [name for name, value in attributes.items() if isinstance(value, Iterator)]


def one_epoch_of(loader: DataLoader[Any], sampler: Any) -> OneEpoch | None:
    """Return a one-epoch view of an infinite loader's sampler, or None if it is unsupported."""
    names = kept_iterators(loader)
    length = length_of(loader)
    is_torchs = [type(vars(loader)[name]).__module__ == DataLoader.__module__ for name in names]
    # We can only replace a single iterator, and only one that torch has made.
    if is_torchs != [True] or length is None:
        return None
    # An epoch must be exactly one pass over a sampler. Otherwise, the next epoch would have to
    # continue in the middle of a pass.
    candidates = (sampler, *getattr(sampler, "__dict__", {}).values())
    passes = [candidate for candidate in candidates if length_of(candidate) == length]
    if not passes:
        return None
    # A batch sampler is preferred, because it tells whether the last batch is dropped.
    batch_samplers = [candidate for candidate in passes if hasattr(candidate, "drop_last")]
    repeated = (batch_samplers or passes)[0]
    return OneEpoch(sampler, repeated, length)


def counts_by_its_sampler(loader: DataLoader[Any], name: str) -> bool:
    """Return whether the loader's `__len__` reads an attribute of its infinite sampler `name`."""
    if type(loader).__iter__ is DataLoader.__iter__ or isinstance(getattr(loader, name), Sized):
        return False
    # If `__len__` reads an attribute of the sampler, it fails with a tuple in the sampler's place.
    try:
        length_of(changed(loader, {name: ()}))
    except AttributeError:
        return True
    return False


class _EndOfEpochError(Exception):
    """Raised to end a loader subclass's loop early, since it expects an unsharded epoch."""


class KeptIterator:
    """Runs an infinite DataLoader subclass's `__iter__` over the batches of a different sampler.

    Args:
        changes: the attributes of a plain DataLoader that loads those batches.
    """

    def __init__(self, loader: DataLoader[Any], changes: dict[str, Any]) -> None:
        self._given = loader
        (self._name,) = kept_iterators(loader)
        self._changes = changes | {"persistent_workers": loader.num_workers > 0}
        self._kept: object = None

    def __iter__(self) -> Iterator[Any]:
        kept = vars(self._given)[self._name]
        if kept is not self._kept:
            # The script has reset the loader, so that new processes see a changed dataset.
            self._kept = kept
            self._plain = changed(self._given, self._changes, DataLoader)
        with suppress(_EndOfEpochError):
            yield from changed(self._given, {self._name: self._batches()})

    def _batches(self) -> Iterator[Any]:
        yield from self._plain
        raise _EndOfEpochError
