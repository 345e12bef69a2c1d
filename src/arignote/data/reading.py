"""Build the one-line dataset summary that each run prints to help users spot data mistakes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import Any

_SHOWN, _LONGEST_NAME = 10, 40


@dataclass(frozen=True)
class Reading:
    """Details of how a dataset was read (sources, columns, skipped files), to show to the user."""

    train: str = ""
    """Where the training samples came from."""
    validation: str = ""
    columns: tuple[str, ...] = ()
    """The columns of the inputs and of the labels."""
    left_out: tuple[str, ...] | None = None
    """The files that were found but skipped, or None if the samples are not individual files."""
    notes: tuple[str, ...] = ()

    def noting(self, *notes: str) -> Reading:
        """Return a copy with the non-empty `notes` appended to its messages for the user."""
        return replace(self, notes=(*self.notes, *filter(None, notes)))


def describe(dataset: Any) -> dict[str, Any]:
    """Return the fields of the `data` log event, including a one-line summary of `dataset`."""
    reading = getattr(dataset, "reading", None)
    reading = reading if isinstance(reading, Reading) else Reading()
    classes = tuple(map(str, getattr(dataset, "classes", ())))
    vocabulary = tuple(map(str, getattr(dataset, "vocabulary", ())))
    train, validation = (f" ({one})" if one else "" for one in (reading.train, reading.validation))
    shape = "x".join(map(str, getattr(dataset, "sample_shape", ())))
    parts = [
        f"{dataset.train_size:,} {dataset.sample_name} for training{train}, "
        f"{dataset.validation_size:,} for validation{validation}",
        shape and f"shape {shape}",
        reading.columns and "columns {} (input) and {} (label)".format(*reading.columns),
        vocabulary and f"{len(vocabulary):,} tokens",
        classes not in ((), vocabulary) and f"{counted(len(classes), 'class')}: {listed(classes)}",
        reading.left_out is not None and _left_out(reading.left_out),
        *reading.notes,
    ]
    message = " · ".join(part for part in parts if isinstance(part, str) and part)
    return {
        "message": "data: " + "".join(c if c.isprintable() else ascii(c)[1:-1] for c in message),
        "train_size": int(dataset.train_size),
        "validation_size": int(dataset.validation_size),
        "sources": [reading.train, reading.validation],
        "columns": list(reading.columns),
        "classes": len(classes),
        "left_out": len(reading.left_out or ()),
    }


def counted(count: int, noun: str) -> str:
    """Format a count with a singular or plural noun, such as `1 class` or `2 classes`."""
    return f"{count:,} {noun}{'' if count == 1 else 'es' if noun.endswith('s') else 's'}"


def listed(names: Sequence[str], most: int = _SHOWN) -> str:
    """Return the first few names, separated by commas."""
    short = (n if len(n) <= _LONGEST_NAME else f"{n[:_LONGEST_NAME]}..." for n in names[:most])
    return ", ".join(short) + (", ..." if len(names) > most else "")


def _left_out(files: Sequence[str]) -> str:
    suffixes = Counter(PurePath(file).suffix.lower() or "without suffix" for file in files)
    kinds = listed([f"{count:,} {suffix}" for suffix, count in suffixes.most_common()], 3)
    return f"{counted(len(files), 'file')} skipped" + (f" ({kinds})" if files else "")
