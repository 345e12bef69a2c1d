"""Labels that are numbers: which are allowed, and what the classes are called."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, NamedTuple

import numpy as np
import numpy.typing as npt
from pydantic import Field

from arignote.config.spec import Options
from arignote.data.base import Split
from arignote.data.text import read_document
from arignote.errors import DataError, UserError
from arignote.log import ONCE, logger

_MOST_CLASSES = 10**6
"""More are a mistake, such as labels that are no class numbers at all."""

Labels = npt.NDArray[np.integer]
"""Shape (N,)."""


class LabelOptions(Options):
    """The option of all data sets whose labels are numbers in files."""

    num_classes: Annotated[int, Field(ge=1, le=_MOST_CLASSES)] | None = None
    """Labels are below it, and some classes may have no samples."""


class LocatedLabels(NamedTuple):
    """The labels of a split, and where they are stored."""

    values: Labels
    place: str
    """What messages write before the number of a sample: `DIR/y_train.npy, sample`."""

    def check(self, classes: int, advice: str) -> None:
        """Check that all are in range(classes); `advice` ends the message.

        Raises:
            DataError: one is not.
        """
        wrong = np.flatnonzero((self.values < 0) | (self.values >= classes))
        if len(wrong):
            raise DataError(
                f"{self.place} {wrong[0]}: got label {self.values[wrong[0]]}, expected "
                f"0..{classes - 1}{advice}"
            )

    def count_classes(self, *, allow_gaps: bool) -> int:
        """One more than the largest label; warns of a gap below it, unless `allow_gaps` is set.

        Raises:
            DataError: a label is negative or far too large.
        """
        self.check(_MOST_CLASSES, ": number the classes from 0")
        counts = np.bincount(self.values.astype(np.int64, copy=False))
        missing = np.flatnonzero(counts == 0)
        if len(missing) and not allow_gaps:
            first = int(np.argmax(self.values > missing[0]))
            logger.warning(
                f"{self.place} {first}: got label {self.values[first]}, but no sample has label "
                f"{missing[0]}, so only {len(counts) - len(missing)} of {len(counts)} classes have "
                f"samples: correct the labels, or add num_classes={len(counts)} if that is right",
                extra=ONCE,
            )
        return len(counts)


def read_class_names(folder: Path) -> tuple[str, ...]:
    """Read the names of the classes from the lines of classes.txt; empty if there is no such file.

    Raises:
        DataError: it is UTF-16, or holds no names or one twice.
    """
    path = folder / "classes.txt"
    if not path.is_file():
        return ()
    lines = read_document(path, strict=False).strip().splitlines()
    if not lines or len(set(lines)) < len(lines):
        raise DataError(f"{path} holds no names or one twice: write one class name a line")
    names = tuple(line.strip() for line in lines)
    # These are only warnings, because stored runs were trained with such files.
    if "" in names:
        logger.warning("%s has an empty line, which counts as class %d", path, names.index(""))
    if any("\ufffd" in name for name in names):
        logger.warning("%s is not UTF-8, so some names are garbled: save it as UTF-8", path)
    return names


def check_labels(
    labels: Mapping[Split, LocatedLabels],
    num_classes: int | None,
    names: tuple[str, ...] = (),
    source: str = "",
    *,
    allow_gaps: bool = False,
) -> tuple[dict[Split, Labels], tuple[str, ...]]:
    """The labels of each split, after a check, and the names of the classes.

    Args:
        num_classes: how many there are; if None and without `names`, it follows from the training
            labels, where a gap gives a warning unless `allow_gaps` is set.
        names: as `source` lists them; if empty, the classes are called "0", "1", ...

    Raises:
        UserError: the number of `names` is not `num_classes`.
        DataError: a label is out of range.
    """
    if names and num_classes not in (None, len(names)):
        raise UserError(
            f"got num_classes={num_classes}, but {source} names {len(names)} classes: "
            "leave out num_classes"
        )
    if not names:
        source = "num_classes" if num_classes else "the training set"
        count = num_classes or labels["train"].count_classes(allow_gaps=allow_gaps)
        names = tuple(map(str, range(count)))
    for each in labels.values():
        each.check(len(names), f", the classes of {source}")
    return {split: each.values for split, each in labels.items()}, names
