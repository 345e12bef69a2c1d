"""Convert raw label values, such as class names, floats and booleans, to class indices."""

from __future__ import annotations

import re
from array import array
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from arignote.base.errors import DataError, UserError
from arignote.data.base import ReaderOptions, Split
from arignote.data.labels import (
    LabelOptions,
    Labels,
    LocatedLabels,
    check_labels,
    clean_name,
    name_key,
)
from arignote.data.reading import listed

_NUMBER = re.compile(r"[+-]?(?:[0-9]+[.,]?[0-9]*|[.,][0-9]+)(?:e[+-]?[0-9]+)?|[+-]?inf")
_MISSING = ("", "na", "n/a", "#n/a", "<na>", "nan", "null", "\\n", "?")
_SPREADSHEET_ERROR = re.compile(r"#[a-z/0]+[!?]")
_MOSTLY = 0.8
_MISSING_NUMBER = (*_MISSING, "none", "-", ".")
"""Values that mean "missing" among numeric labels. The last three can be valid class names."""
_AS_NAMES = "add as_names=true to treat every value as a class name"


class ValueOptions(LabelOptions, ReaderOptions):
    """Dataset options that control how raw label values are mapped to classes."""

    as_names: bool = False
    """Every distinct label is a class, exactly as it is written: also -1, 2.5 and NA."""


@dataclass(frozen=True)
class Values:
    """The raw labels of a dataset split, stored as distinct values plus an index per sample."""

    distinct: Sequence[str]
    """The distinct labels as strings. An empty string represents a missing label."""
    codes: Labels
    """For each sample, the index of its label in `distinct`."""
    place: Callable[[int], str]
    """Returns the location of a sample, for error messages."""
    names: tuple[str, ...] = ()
    """The class names for the integer labels, if the file provides them."""
    are_strings: bool = False
    """Whether the labels are stored as strings in a format that also supports numbers."""

    @classmethod
    def of(
        cls,
        values: Iterable[Any],
        place: Callable[[int], str],
        names: tuple[str, ...] = (),
        *,
        are_strings: bool = False,
    ) -> Values:
        """Convert labels of any type to strings, and store each distinct string only once."""
        indices: dict[str, int] = {}
        texts = ("" if value is None else str(value) for value in values)
        codes = array("i", (indices.setdefault(text, len(indices)) for text in texts))
        return cls(list(indices), np.frombuffer(codes, np.intc), place, names, are_strings)

    def refuse(self, is_wrong: Callable[[str], object], message: str) -> None:
        """Raise a `DataError` for the first sample whose label satisfies `is_wrong`.

        The label replaces `{}` in `message`.
        """
        if wrong := [code for code, value in enumerate(self.distinct) if is_wrong(value)]:
            index = int(np.argmax(np.isin(self.codes, wrong)))
            value = listed([self.distinct[self.codes[index]]])
            raise DataError(self.place(index) + message.replace("{}", value, 1))

    def mapped(self, number_of: Callable[[str], int]) -> LocatedLabels:
        """Convert each sample's label to a class index using `number_of`."""
        table = np.array([number_of(value) for value in self.distinct], np.int64)
        return LocatedLabels(table[self.codes], self.place)


class Classes(NamedTuple):
    """The class indices of the samples in both splits, and the class names."""

    labels: dict[Split, Labels]
    names: tuple[str, ...]
    note: str = ""


def number_labels(
    splits: Mapping[Split, Values], options: ValueOptions, source: str, *, allow_gaps: bool = False
) -> Classes:
    """Convert the raw labels of both splits to class indices, using one mapping for both.

    Args:
        source: where `Values.names` came from, for error messages.
        allow_gaps: see `check_labels`.

    Raises:
        UserError: a label is missing, is ambiguous, or does not occur in the training set.
    """
    for values in splits.values():
        values.refuse(
            lambda value: not value.strip(), " has no label. Add a label, or remove the sample."
        )
    keys = {split: set(map(name_key, values.distinct)) for split, values in splits.items()}
    words = {key for key in keys["train"] if not _NUMBER.fullmatch(key)}
    if options.as_names or _are_names(splits["train"], words, options.reader):
        return _by_names(splits, options, source)
    for values in splits.values():
        values.refuse(
            lambda value: name_key(value) in _MISSING_NUMBER,
            f" has the label {{}}, which looks like a missing value. Add a label, or {_AS_NAMES}.",
        )
    if splits["train"].names and splits["validation"].names != splits["train"].names:
        is_named = splits["validation"].names or not any(map(_whole, keys["validation"]))
        if is_named:
            return _by_names(splits, options, source)
    return _by_numbers(splits, options, source, allow_gaps)


def _are_names(train: Values, words: set[str], reader: int) -> bool:
    """Return whether the training labels should be treated as class names rather than indices."""
    counts = np.bincount(train.codes)
    numbered = [name_key(value) not in words for value in train.distinct]
    if words:
        # A few words among many numbers are probably mistakes, and are reported with their row.
        is_mistake = (
            words.issubset(_MISSING_NUMBER) or counts[numbered].sum() >= _MOSTLY * counts.sum()
        )
        return not any(numbered) or not is_mistake or (train.are_strings and reader == 1)
    if not train.are_strings or reader == 1 or not all(map(_whole, train.distinct)):
        return train.are_strings
    numbers = sorted(set(map(_number, train.distinct)))
    return numbers[0] not in (0, 1) or numbers[-1] - numbers[0] >= len(numbers)


def _whole(value: str) -> bool:
    """Return whether a string represents an integer, such as "1", "1,0" or "1.000e+00"."""
    key = name_key(value).replace(",", ".")
    return bool(_NUMBER.fullmatch(key)) and float(key).is_integer() and abs(float(key)) < 2**53


def _number(value: str) -> int:
    return int(float(name_key(value).replace(",", ".")))


def _check_numbers(values: Values) -> None:
    values.refuse(
        lambda value: not _whole(value),
        f": the label {{}} is not an integer. Correct it, or {_AS_NAMES}.",
    )
    values.refuse(
        lambda value: _number(value) < 0,
        f": the label {{}} is negative, which often marks an unlabeled sample. Remove such "
        f"samples, or {_AS_NAMES}.",
    )


def _by_numbers(
    splits: Mapping[Split, Values], options: ValueOptions, source: str, allow_gaps: bool
) -> Classes:
    for values in splits.values():
        _check_numbers(values)
    located = {split: values.mapped(_number) for split, values in splits.items()}
    names = splits["train"].names
    used = sorted(set(map(_number, splits["train"].distinct)))
    from_one = len(used) > 1 and used == list(range(1, len(used) + 1))
    if from_one and options.reader > 1 and not (names or options.num_classes):
        plain = {s: _renamed(v, lambda value: str(_number(value))) for s, v in splits.items()}
        return _by_names(plain, options, source, tuple(map(str, used)))
    if from_one and len(used) == len(names) and options.reader > 1:
        located["train"].check(
            len(names),
            f" (the classes of {source}). The labels appear to start at 1, so subtract 1 from "
            "them.",
        )
    checked = check_labels(located, options.num_classes, names, source, allow_gaps=allow_gaps)
    return Classes(*checked)


def _renamed(values: Values, name_of: Callable[[str], str]) -> Values:
    return replace(values, distinct=list(map(name_of, values.distinct)), names=())


def _named(values: Values, source: str) -> Values:
    """Replace numeric labels with class names, if the data file provides the names."""
    if not values.names or not any(map(_whole, values.distinct)):
        return values
    _check_numbers(values)
    values.mapped(_number).check(len(values.names), f" (the classes of {source})")
    return _renamed(values, lambda value: values.names[_number(value)])


def _is_missing(key: str, others: Container[str]) -> bool:
    is_dash = key == "-" and "+" not in others
    return key in _MISSING or is_dash or _SPREADSHEET_ERROR.fullmatch(key) is not None


def _by_names(
    splits: Mapping[Split, Values], options: ValueOptions, source: str, names: tuple[str, ...] = ()
) -> Classes:
    is_exact = options.as_names or options.reader == 1
    if not options.as_names:
        names = names or splits["train"].names
        splits = {split: _named(values, source) for split, values in splits.items()}
    # Keep the classes that a file lists separate, even if they differ only in case.
    key: Callable[[str], str] = name_key
    if is_exact or len(set(map(name_key, names))) < len(names):
        key = str
    train = splits["train"]
    counts = Counter[str]()
    for value, count in zip(train.distinct, np.bincount(train.codes).tolist(), strict=True):
        counts[value if is_exact else clean_name(value)] += count
    usual: dict[str, str] = {}
    for spelling in sorted(counts, key=lambda spelling: (-counts[spelling], spelling.swapcase())):
        usual.setdefault(key(spelling), spelling)
    if not (names or is_exact):
        train.refuse(
            lambda value: _is_missing(name_key(value), usual),
            f" has the label {{}}, which looks like a missing value. Add a label, or {_AS_NAMES}.",
        )
    names = names or tuple(usual[one] for one in sorted(usual))
    if options.num_classes not in (None, len(names)):
        raise UserError(
            f"got num_classes={options.num_classes}, but {source} defines {len(names)} classes. "
            "Remove the num_classes option."
        )
    numbers = {key(name): number for number, name in enumerate(names)}
    for values in splits.values():
        values.refuse(
            lambda value: key(value) not in numbers,
            f": the label {{}} is not one of the classes in the training set ({listed(names)}). "
            "Correct the label. If the samples are sorted by label, shuffle the samples so that "
            "the training split contains every class.",
        )
    labels = {s: v.mapped(lambda value: numbers[key(value)]).values for s, v in splits.items()}
    merged = [f"{one} as {usual[key(one)]}" for one in counts if one != usual[key(one)]]
    return Classes(labels, names, f"merged labels: {listed(merged, 3)}" if merged else "")
