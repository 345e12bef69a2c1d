"""Build an image or text classification dataset from the rows of a table."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from arignote.base.errors import DataError
from arignote.base.log import ONCE, logger
from arignote.data.base import ArrayDataset, Split, refuse_augmentation
from arignote.data.encoded import EncodedSplits
from arignote.data.label_values import Values, number_labels
from arignote.data.labels import Labels
from arignote.data.reading import Reading, counted
from arignote.data.tables.columns import Chosen, Columns, find_column
from arignote.data.tables.hold_out import held_out
from arignote.data.tables.image_names import named_images
from arignote.data.tables.rows import Rows
from arignote.data.words import LabeledTexts


def open_rows(
    splits: dict[Split, Rows], columns: Columns, name: str, augment: str, *, share: float = 0.0
) -> ArrayDataset:
    """Create a labeled image or text dataset from table rows. `name` is used in error messages.

    Args:
        share: the fraction of each class to hold out, if both splits are given as the same rows.

    Raises:
        UserError: the columns are missing or ambiguous, or their values are invalid.
    """
    chosen, options = columns.choose(), columns.options
    labels = _in_both(columns.path, splits, chosen.label)
    inputs = _in_both(columns.path, splits, chosen.inputs)
    values: dict[Split, Values] = {"train": _labels(splits["train"], labels["train"])}
    values["validation"] = (
        values["train"] if share else _labels(splits["validation"], labels["validation"])
    )
    source = f"column {chosen.label}"
    classes = number_labels(values, options, source, allow_gaps=columns.prefers_types)
    if share:
        splits = _divide(splits["train"], chosen, classes.labels["train"], share)
        classes = classes._replace(
            labels={split: classes.labels[split][rows.mask] for split, rows in splits.items()}
        )
    train, validation = splits.values()
    if len(set(values["validation"].distinct)) == 1 < min(len(classes.names), len(validation.rows)):
        logger.warning(
            f"{validation.name}: all rows have the label {values['validation'].distinct[0]}. If "
            "the rows are sorted by label, use validation=0.1 to hold out 10% of each class.",
            extra=ONCE,
        )
    tables = dict.fromkeys((train.table, validation.table))
    left_out = [table.left_out for table in tables if table.left_out is not None]
    reading = Reading(
        train.source,
        validation.source,
        (chosen.inputs, chosen.label),
        tuple(file for files in left_out for file in files) if left_out else None,
    ).noting(*(note for table in tables for note in table.notes), classes.note)
    if (
        not share
        and train.table is validation.table
        and range(
            max(train.rows.start, validation.rows.start), min(train.rows.stop, validation.rows.stop)
        )
    ):
        reading = reading.noting("the validation set overlaps the training set")
    if chosen.holds != "texts":
        files = {
            split: rows.images(inputs[split])
            if chosen.holds == "images"
            else named_images(rows, inputs[split])
            for split, rows in splits.items()
        }
        encoded = EncodedSplits(files, classes.labels, classes.names, reading)
        return encoded.open(options, augment=augment)
    refuse_augmentation(augment, name)
    texts = {split: _Texts(rows, inputs[split]) for split, rows in splits.items()}
    dataset = LabeledTexts(texts, classes.labels, classes.names, options)
    dataset.reading = reading.noting(*(each.note() for each in texts.values()))
    return dataset


def _divide(rows: Rows, chosen: Chosen, labels: Labels, share: float) -> dict[Split, Rows]:
    """Hold out `share` of each class for validation, and train on the other rows."""
    is_stored = chosen.holds == "images"
    keys = rows.table.image_keys(rows.rows) if is_stored else rows.values(chosen.inputs)
    mask = held_out(keys, labels, share)
    if not mask.any():
        raise DataError(
            f"{rows.source} has only one row per class, which leaves none for validation. Add more "
            f"rows, or choose another label column than {chosen.label} with label=COLUMN."
        )
    return {
        "train": replace(rows, mask=~mask),
        "validation": replace(rows, mask=mask, source=f"{share:.0%} of each class"),
    }


def _labels(rows: Rows, column: str) -> Values:
    table = rows.table
    are_strings = table.has_types and table.kinds[column] == "text"
    names = table.class_names(column)
    return Values.of(rows.values(column), rows.place, names, are_strings=are_strings)


def _in_both(path: str, splits: dict[Split, Rows], column: str) -> dict[Split, str]:
    """Return the name of `column` in each split, checking that the validation split has it too."""
    ours, theirs = (rows.table.kinds for rows in splits.values())
    found = find_column(column, theirs)
    if found is None or (ours[column] == "image") != (theirs[found] == "image"):
        raise DataError(
            f"{path}: column {column} is missing from the validation files or has a different type "
            "there. Use the same columns in both splits, or add validation=0.1 to hold out part of "
            "the training set."
        )
    return {"train": column, "validation": found}


class _Texts:
    """An iterable over the texts in a table column, which rereads them on each iteration."""

    def __init__(self, rows: Rows, column: str) -> None:
        self._rows, self._column = rows, column
        self._first_empty = self._empty = 0

    def __iter__(self) -> Iterator[str]:
        self._empty = 0
        for index, value in enumerate(self._rows.values(self._column)):
            text = "" if value is None else str(value)
            if not text or text.isspace():
                self._first_empty = self._first_empty if self._empty else index
                self._empty += 1
            yield text

    def note(self) -> str:
        """Return a message about the empty rows found in the last iteration, or "" if none."""
        if not self._empty:
            return ""
        first = self._rows.place(self._first_empty)
        return f"{counted(self._empty, 'row')} without text, starting with {first}"
