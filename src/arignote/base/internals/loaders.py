"""Patches that observe iteration over any DataLoader and can override the indices it loads."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from arignote.base.internals.patches import Patch
from arignote.base.lazy import torch

_OURS = "_arignote_iteration"


class Iteration(Protocol):
    """Callbacks for a single iteration over a DataLoader."""

    def indices(self) -> Iterable[Any] | None:
        """Return the indices to load instead of the batch sampler's, or None to keep them."""

    def note_batch(self, batch: Any, iterator: object) -> None:
        """Handle a batch that the loader's `iterator` is about to return."""

    def note_end(self) -> None:
        """Handle the end of the iteration."""


def patches_of_loaders(begin: Callable[[Any], Iteration]) -> list[Patch]:
    """Return patches that call `begin(loader)` whenever iteration over a DataLoader starts."""
    loaders: Any = torch.utils.data.dataloader

    def wrap_iter(original: Any) -> Any:
        @functools.wraps(original)
        def iterate(loader: Any) -> Any:
            vars(loader)[_OURS] = begin(loader)
            try:
                return original(loader)
            finally:
                del vars(loader)[_OURS]

        return iterate

    def wrap_start(original: Any) -> Any:
        @functools.wraps(original)
        def start(iterator: Any, loader: Any, *arguments: Any, **options: Any) -> None:
            original(iterator, loader, *arguments, **options)
            iteration = vars(loader).get(_OURS)
            vars(iterator)[_OURS] = iteration
            if iteration is not None and (indices := iteration.indices()) is not None:
                iterator._sampler_iter = iter(indices)

        return start

    return [
        Patch(lambda: loaders.DataLoader, "__iter__", wrap_iter),
        Patch(lambda: loaders._BaseDataLoaderIter, "__init__", wrap_start),
        # A multiprocessing loader calls this before it dispatches the first indices of an epoch.
        Patch(lambda: loaders._BaseDataLoaderIter, "_reset", wrap_start),
        Patch(lambda: loaders._BaseDataLoaderIter, "__next__", _wrap_next),
    ]


def patches_of_batches(note: Callable[[Any, Any], None]) -> list[Patch]:
    """Return the patches that call `note(batch_sampler, batch)` for each batch of a loader."""

    def wrap(original: Any) -> Any:
        @functools.wraps(original)
        def next_batch(iterator: Any) -> Any:
            batch = original(iterator)
            note(getattr(iterator, "_index_sampler", None), batch)
            return batch

        return next_batch

    # Patching `__next__` here would prevent `patches_of_loaders` from removing its own patch.
    loaders: Any = torch.utils.data.dataloader
    return [
        Patch(lambda: loaders._SingleProcessDataLoaderIter, "_next_data", wrap),
        Patch(lambda: loaders._MultiProcessingDataLoaderIter, "_next_data", wrap),
    ]


def _wrap_next(original: Any) -> Any:
    @functools.wraps(original)
    def next_batch(iterator: Any) -> Any:
        iteration = vars(iterator).get(_OURS)
        if iteration is None:
            return original(iterator)
        try:
            batch = original(iterator)
        except StopIteration:
            iteration.note_end()
            raise
        iteration.note_batch(batch, iterator)
        return batch

    return next_batch
