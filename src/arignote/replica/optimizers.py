"""Distinguish the optimizers that train a model from wrappers and helpers such as an EMA."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from torch import Tensor
from torch.optim import Optimizer

from arignote.replica.groups import is_normalizing
from arignote.replica.views import local


def wrapped_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the Adam-like optimizers that `optimizer` wraps, or `[optimizer]` if there are none.

    A wrapper around SGD is not unwrapped, because optimizers such as LARS are written that way.
    """
    if type(optimizer).__module__.startswith("torch.optim."):
        return [optimizer]  # A fast path for every step: built-in optimizers wrap nothing.
    inner = _innermost(optimizer, set())
    if inner == [optimizer] or not all(map(is_normalizing, inner)):
        return [optimizer]
    return inner if _ids([optimizer]) <= _ids(inner) else [optimizer]


def only_follows(
    optimizer: Optimizer, optimizers: Sequence[Optimizer], trained: Sequence[Tensor]
) -> bool:
    """Return whether `optimizer` has no learning rate and only tracks weights, as an EMA does."""
    if _has_rate(optimizer):
        return False
    own = _ids([optimizer]) & set(map(id, trained))
    return bool(own) and own <= _ids(filter(_has_rate, optimizers))


def _has_rate(optimizer: Optimizer) -> bool:
    # Check `defaults`, because the parameter groups may be shared with the tracked optimizer.
    return any("lr" in getattr(one, "defaults", ["lr"]) for one in _innermost(optimizer, set()))


def _innermost(optimizer: Optimizer, outer: set[int]) -> list[Optimizer]:
    """Recursively unwrap `optimizer`, and return the innermost optimizers (or `[optimizer]`)."""
    outer = outer | {id(optimizer)}
    found = []
    for value in vars(optimizer).values():
        for item in value if isinstance(value, list | tuple) else [value]:
            if isinstance(item, Optimizer) and id(item) not in outer:
                found += _innermost(item, outer)
    return found or [optimizer]


def _ids(optimizers: Iterable[Optimizer]) -> set[int]:
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    return {id(local(parameter)) for group in groups for parameter in group["params"]}
