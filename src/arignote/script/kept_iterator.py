"""Loaders that keep one endless iterator, and yield `len(self)` batches of it in each epoch.

timm's `MultiEpochsDataLoader` and YOLO's `InfiniteDataLoader` do so to keep their processes. That
iterator has begun with the whole data, so a sharded loader gives the subclass another one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sized
from contextlib import suppress
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader

from arignote.base.internals import PERSISTENT_ITERATOR


class OneEpoch:
    """The next `length` batches of a sampler that may repeat another one forever."""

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
        # A DataLoader always has `__len__`, which fails if its data set or sampler has none.
        return None


def changed(loader: DataLoader[Any], changes: dict[str, Any], kind: Any = None) -> DataLoader[Any]:
    """Return a copy of `loader` with other attributes, and perhaps of another class."""
    # DataLoader forbids setting them, but before the first iteration it is safe.
    own: DataLoader[Any] = object.__new__(kind or type(loader))
    vars(own).update(vars(loader), **{PERSISTENT_ITERATOR: None}, **changes)
    return own


def kept_iterators(loader: DataLoader[Any]) -> list[str]:
    """Return the names of the attributes in which a subclass keeps an iterator."""
    if type(loader).__iter__ is DataLoader.__iter__:
        return []
    attributes = {
        name: value for name, value in vars(loader).items() if name != PERSISTENT_ITERATOR
    }
    return [name for name, value in attributes.items() if isinstance(value, Iterator)]


def one_epoch_of(loader: DataLoader[Any], sampler: Any) -> OneEpoch | None:
    """Return an epoch of the kept iterator's sampler; None if we cannot stand in for it."""
    names = kept_iterators(loader)
    length = length_of(loader)
    is_torchs = [type(vars(loader)[name]).__module__ == DataLoader.__module__ for name in names]
    # We can only replace a single iterator, and only one that torch has made.
    if is_torchs != [True] or length is None:
        return None
    # If an epoch is not one pass over a sampler, the next must go on where it has ended.
    candidates = (sampler, *getattr(sampler, "__dict__", {}).values())
    passes = [candidate for candidate in candidates if length_of(candidate) == length]
    if not passes:
        return None
    # A batch sampler is preferred, because it tells whether the last batch is dropped.
    batch_samplers = [candidate for candidate in passes if hasattr(candidate, "drop_last")]
    repeated = (batch_samplers or passes)[0]
    return OneEpoch(sampler, repeated, length)


def counts_by_its_sampler(loader: DataLoader[Any], name: str) -> bool:
    """Return whether a subclass finds its length inside its endless sampler `name`."""
    if type(loader).__iter__ is DataLoader.__iter__ or isinstance(getattr(loader, name), Sized):
        return False
    # If `__len__` reads an attribute of the sampler, it fails with a tuple in the sampler's place.
    try:
        length_of(changed(loader, {name: ()}))
    except AttributeError:
        return True
    return False


class _EndOfEpochError(Exception):
    """It ends the loop of the subclass, which expects the batches of all workers."""


class KeptIterator:
    """Runs the `__iter__` of such a subclass over the batches of another sampler.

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
            # The script has reset the loader, so that new processes see a changed data set.
            self._kept = kept
            self._plain = changed(self._given, self._changes, DataLoader)
        with suppress(_EndOfEpochError):
            yield from changed(self._given, {self._name: self._batches()})

    def _batches(self) -> Iterator[Any]:
        yield from self._plain
        raise _EndOfEpochError
