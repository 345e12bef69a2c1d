"""Validate integer class labels, and read, write and normalize class names."""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, NamedTuple

import numpy as np
import numpy.typing as npt
from pydantic import Field

from arignote.base.errors import DataError, UserError
from arignote.base.log import ONCE, logger
from arignote.config.spec import Options
from arignote.data.base import Split
from arignote.data.documents import open_bytes, read_document

_MOST_CLASSES = 10**6
"""A larger label almost certainly means that the labels are not class indices."""

_INVISIBLE = dict.fromkeys(map(ord, "\u00ad\u200b\u200e\u200f\u2060\ufeff"))

Labels = npt.NDArray[np.integer]
"""An array of class indices, shape (N,)."""


class LabelOptions(Options):
    """Adds the `num_classes` option for datasets that store integer labels."""

    num_classes: Annotated[int, Field(ge=1, le=_MOST_CLASSES)] | None = None
    """Labels are below it, and some classes may have no samples."""


class LocatedLabels(NamedTuple):
    """The integer labels of a dataset split, with their source location for error messages."""

    values: Labels
    place: str | Callable[[int], str]
    """The prefix of a sample index in messages (`DIR/y_train.npy, sample`), or a function that
    returns a sample's location.
    """

    def name(self, index: int) -> str:
        """Return the location of sample `index`, for error messages."""
        return f"{self.place} {index}" if isinstance(self.place, str) else self.place(index)

    def check(self, classes: int, advice: str) -> None:
        """Check that every label is in `range(classes)`.

        Raises:
            DataError: a label is out of range. `advice` is appended to the message.
        """
        wrong = np.flatnonzero((self.values < 0) | (self.values >= classes))
        if len(wrong):
            raise DataError(
                f"{self.name(wrong[0])}: got label {self.values[wrong[0]]}, but expected a label "
                f"in the range 0..{classes - 1}{advice}"
            )

    def count_classes(self, *, allow_gaps: bool) -> int:
        """Return the number of classes, which is the largest label plus one.

        Unless `allow_gaps` is set, warn if a class has no samples.

        Raises:
            DataError: a label is negative or far too large.
        """
        self.check(_MOST_CLASSES, ". Number the classes starting from 0.")
        counts = np.bincount(self.values.astype(np.int64, copy=False))
        missing = np.flatnonzero(counts == 0)
        if len(missing) and not allow_gaps:
            first = int(np.argmax(self.values > missing[0]))
            logger.warning(
                f"{self.name(first)} has label {self.values[first]}, but no sample has label "
                f"{missing[0]}, so only {len(counts) - len(missing)} of {len(counts)} classes "
                f"have samples. Correct the labels, or add num_classes={len(counts)} if this is "
                "intended.",
                extra=ONCE,
            )
        return len(counts)


def clean_name(name: str) -> str:
    """Normalize a name to Unicode NFC, and remove extra whitespace and invisible characters."""
    return " ".join(unicodedata.normalize("NFC", name.translate(_INVISIBLE)).split())


def name_key(name: str) -> str:
    """Normalize a class name for case-insensitive matching. Single letters keep their case."""
    name = unicodedata.normalize("NFKC", clean_name(name)).replace("\u2019", "'")
    name = name[:-1] if name.endswith(".") and name[-2:-1].isalpha() else name
    return name.casefold() if len(name) > 1 else name


def write_class_names(folder: Path, names: Sequence[str]) -> None:
    """Write the class names to classes.txt, one per line, JSON-quoting them where necessary."""
    plain = [name.isprintable() and name == name.strip() and name[:1] != '"' for name in names]
    lines = (n if is_plain else json.dumps(n) for n, is_plain in zip(names, plain, strict=True))
    (folder / "classes.txt").write_text("\n".join(lines) + "\n", encoding="utf-8")


def read_class_names(folder: Path, reader: int = 2) -> tuple[str, ...]:
    """Read the class names from classes.txt, or return an empty tuple if the file is missing.

    Raises:
        DataError: the file is empty, has a duplicate name, or is not UTF-8.
    """
    path = min(folder.glob("[Cc][Ll][Aa][Ss][Ss][Ee][Ss].[Tt][Xx][Tt]"), default=None)
    if path is None or not path.is_file() or (reader == 1 and path.name != "classes.txt"):
        return ()
    if reader == 1:
        with open_bytes(path) as file:
            lines = file.read().decode("utf-8-sig", "replace").strip().splitlines()
        names = [line.strip() for line in lines]
    else:
        lines = [line.strip().strip("\ufeff") for line in read_document(path).splitlines()]
        names = lines = [_unquoted(line) for line in lines if line]
    if not lines or len(set(lines)) < len(lines):
        raise DataError(
            f"{path} is empty or contains a duplicate name. List each class name once, one per "
            "line."
        )
    return tuple(names)


def _unquoted(line: str) -> str:
    if line[0] == line[-1] == '"':
        with suppress(ValueError):
            return str(json.loads(line))
    return line


def check_labels(
    labels: Mapping[Split, LocatedLabels],
    num_classes: int | None,
    names: tuple[str, ...] = (),
    source: str = "",
    *,
    allow_gaps: bool = False,
) -> tuple[dict[Split, Labels], tuple[str, ...]]:
    """Check that all labels are in range, and return each split's labels and the class names.

    Args:
        num_classes: the number of classes. If it is None and `names` is empty, it is inferred from
            the training labels, with a warning about unused labels unless `allow_gaps` is set.
        names: the class names from `source`. If empty, the classes are named "0", "1", ...

    Raises:
        UserError: the number of `names` is not `num_classes`.
        DataError: a label is out of range.
    """
    if names and num_classes not in (None, len(names)):
        raise UserError(
            f"got num_classes={num_classes}, but {source} defines {len(names)} classes. Remove the "
            "num_classes option."
        )
    if not names:
        source = "num_classes" if num_classes else "the training set"
        count = num_classes or labels["train"].count_classes(allow_gaps=allow_gaps)
        names = tuple(map(str, range(count)))
    for each in labels.values():
        each.check(len(names), f" (the classes of {source})")
    return {split: each.values for split, each in labels.items()}, names
