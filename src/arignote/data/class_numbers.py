"""Remap a user's validation labels if their class indices differ from the training set's.

A `class_to_idx` attribute defines the class indices. A `classes` list does not, since it may only
list the labels that occur. `TorchData` therefore remaps labels only when there is clear evidence of
a mismatch, and always warns when it does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from numbers import Integral
from typing import Any

from arignote.base.errors import UserError, shorten
from arignote.base.log import ONCE, logger

_REMEDY = (
    "If each dataset numbers its classes separately, give both a class_to_idx attribute that maps "
    "class names to labels."
)


def classes_of(dataset: Any) -> list[str]:
    """Return the class names of `dataset`, or [] if `classes` is missing or is just a count."""
    classes = getattr(dataset, "classes", ())
    return [*map(str, classes)] if isinstance(classes, Iterable) else []


def renumbering(
    train: Any, validation: Any, count: int, find_labels: Callable[[], set[int]]
) -> dict[int, int]:
    """Map validation labels to the training set's class indices, for the labels that differ.

    Args:
        count: the number of classes. Higher labels are special values, such as a mask's border.
        find_labels: returns the labels in the validation set, and may have to read every item.

    Raises:
        UserError: the validation set has samples of a class for which the model has no output.
    """
    ours, theirs = _stated(train), _stated(validation)
    is_stated = bool(ours and theirs)
    if not is_stated:
        ours, theirs = ours or _listed(train), theirs or _listed(validation)
    if not ours or theirs.items() <= ours.items():
        return {}
    if getattr(validation, "target_transform", None) is not None:
        return _keep(
            "The target_transform of the validation set must map its labels to the class indices "
            "of the training set. If it already does, give both datasets the same class_to_idx "
            "attribute."
        )
    if not (is_stated or _are_in_order(theirs, ours)):
        return _keep(_REMEDY)

    count = max(count, max(ours.values()) + 1)
    labels = find_labels()
    changes = {own: ours[name] for name, own in theirs.items() if ours.get(name, own) != own}
    unknown = {name: own for name, own in theirs.items() if name not in ours and own in labels}
    if unknown and (changes or max(unknown.values()) >= count):
        raise UserError(
            f"TorchData: the validation set contains the classes {shorten(list(unknown))}, which "
            "are not in the training set. Remove them, or use the same class names in both "
            "datasets."
        )
    if unknown:
        return _keep(
            f"Check that the labels of {shorten(list(unknown))} refer to the same classes in the "
            "class_to_idx of the training set."
        )
    if not changes:
        return {}
    labels = {label for label in labels if 0 <= label < count}
    # With `labels.unique()` as the classes, each name is its own label.
    are_names = not is_stated and {*map(str, labels)} == theirs.keys()
    if not labels:
        return _keep(
            "The labels are not class indices, so check that they have the same meaning in both "
            "datasets."
        )
    if are_names or not labels <= {*theirs.values()}:
        return _keep(
            "The validation labels do not match that dataset's own class list, so they cannot be "
            "remapped. Give both datasets the same class_to_idx attribute."
        )
    name = next(name for name, own in theirs.items() if own in changes)
    logger.warning(
        "TorchData remapped the validation labels by class name to match the training set, so "
        f"{name} is now {ours[name]} instead of {theirs[name]}. If the labels already use the "
        "class indices of the training set, give both datasets the same class_to_idx attribute.",
        extra=ONCE,
    )
    return changes


def _are_in_order(some: dict[str, int], numbers: dict[str, int]) -> bool:
    """Return whether all class names in `some` also appear in `numbers`, in the same order."""
    names = sorted(some, key=some.__getitem__)
    return sorted(numbers.keys() & some, key=numbers.__getitem__) == names


def _stated(dataset: Any) -> dict[str, int]:
    numbers = getattr(dataset, "class_to_idx", None)
    if isinstance(numbers, Mapping) and all(isinstance(n, Integral) for n in numbers.values()):
        return {str(name): int(number) for name, number in numbers.items()}
    return {}


def _listed(dataset: Any) -> dict[str, int]:
    numbers: dict[str, int] = {}
    for number, name in enumerate(classes_of(dataset)):
        numbers.setdefault(name, number)
    return numbers


def _keep(advice: str) -> dict[int, int]:
    logger.warning(
        "the validation set and the training set have different classes, and TorchData left the "
        f"validation labels unchanged. {advice}",
        extra=ONCE,
    )
    return {}
