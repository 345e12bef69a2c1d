"""Format-independent interfaces for reading the rows of a tabular dataset."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import compress, islice
from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from arignote.data.images import ImageFiles

type Kind = Literal["image", "text", "integer", "value", "other"]
"""The type of a column's values. `text` is any string, and `value` is a float or a boolean."""


class Table(ABC):
    """Abstract base class for a table whose values can be read repeatedly, one column at a time."""

    kinds: dict[str, Kind]
    folder: Path
    """The directory against which file names in the table are resolved."""
    notes: tuple[str, ...] = ()
    """Messages for the user about guesses made while reading the table."""
    left_out: tuple[str, ...] | None = None
    has_types = True
    """Whether the file format distinguishes numbers from strings."""

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    def values(self, column: str, rows: range) -> Iterator[Any]:
        """Yield the values of `column` for the given rows, with None for missing values."""

    def class_names(self, column: str) -> tuple[str, ...]:
        """Return the table's class names for the integer labels in `column`, if it has any."""
        return ()

    def images(self, column: str, rows: range, name: str) -> ImageFiles:
        """Return the image files stored in `column` for the given rows."""
        raise NotImplementedError

    def image_keys(self, rows: range) -> Iterable[object]:
        """Return values that identify the images of the given rows, without reading the images."""
        return rows

    def place(self, row: int) -> str:
        """Return the location of a row in the source files for error messages, or "" if unknown."""
        return ""


class FileTable(Table):
    """A table stored in text files, which are reread from the start for each column."""

    @abstractmethod
    def records(self) -> Iterator[tuple[Path, int, dict[str, Any]]]:
        """Yield a (file, line number, row) tuple for each row."""

    def values(self, column: str, rows: range) -> Iterator[Any]:
        return (row.get(column) for _, _, row in islice(self.records(), rows.start, rows.stop))

    def place(self, row: int) -> str:
        path, line, _ = next(islice(self.records(), row, None))
        return f"line {line} of {path.name}" if line else ""


@dataclass(frozen=True)
class Rows:
    """A range of table rows that forms one dataset split."""

    table: Table
    rows: range
    name: str
    """The name of the split in messages, such as `reviews.csv, train`."""
    source: str
    """Where the rows came from, for the dataset summary."""
    mask: npt.NDArray[np.bool_] | None = None
    """Which of `rows` belong to the split, or None if all of them do."""

    def values(self, column: str) -> Iterator[Any]:
        """Yield the values of a column."""
        values = self.table.values(column, self.rows)
        return values if self.mask is None else compress(values, self.mask)

    def images(self, column: str) -> ImageFiles:
        """Return the image files that are stored in a column."""
        files = self.table.images(column, self.rows, self.name)
        return files if self.mask is None else _SomeImages(files, np.flatnonzero(self.mask))

    def first(self, count: int) -> Rows:
        """Return a copy that is limited to the first `count` rows."""
        return replace(self, rows=self.rows[:count])

    def place(self, index: int) -> str:
        """Return the location of row `index`, for error messages."""
        index = index if self.mask is None else int(np.flatnonzero(self.mask)[index])
        where = self.table.place(self.rows[index])
        return f"{self.name} row {index}" + (f" ({where})" if where else "")


class _SomeImages(ImageFiles):
    """The image files at the given indices of another list."""

    def __init__(self, files: ImageFiles, indices: npt.NDArray[np.intp]) -> None:
        self._files, self._indices = files, indices

    def __len__(self) -> int:
        return len(self._indices)

    def name(self, index: int) -> str:
        return self._files.name(int(self._indices[index]))

    def read(self, index: int) -> bytes:
        return self._files.read(int(self._indices[index]))
