"""The `hf:` dataset: labeled images or texts from CSV, JSON, Parquet or Hugging Face files."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

from arignote.base.errors import DataError, UserError, unknown
from arignote.config.spec import Spec
from arignote.data.augment import open_augment
from arignote.data.base import ArrayDataset, Split
from arignote.data.folders import (
    FIRST_VALIDATION_NAMES,
    SPLIT_NAMES,
    pick_split,
    share_of,
    split_in,
)
from arignote.data.reading import listed
from arignote.data.tables.columns import Columns
from arignote.data.tables.labeled import open_rows
from arignote.data.tables.rows import Rows
from arignote.data.tables.splits import Found, HuggingFaceOptions, find_splits

_PART = re.compile(r"([^\[\]]+?)\s*(?:\[\s*(-?[\d_]+%?)?\s*:\s*(-?[\d_]+%?)?\s*\])?")


class HuggingFace(ArrayDataset):
    """An image or text classification dataset loaded from a local file or directory (`hf:PATH`)."""

    sample_name = ""
    reads_samples = True
    form = (
        "hf:PATH[,train=SPLIT,validation=SPLIT][,image=,text=,label=COLUMN][,size=N][,num_classes=N]"
        "[,vocabulary=10000,length=200]"
    )
    options_type = HuggingFaceOptions

    @classmethod
    def check(cls, spec: Spec, *, augment: str) -> str:
        """Validate the options and check that the path exists, without reading the data."""
        (path,), _ = cls.parse(spec)
        if not Path(path).exists():
            raise DataError(
                f"dataset hf: {path} does not exist. Pass an existing directory or file."
            )
        open_augment(augment)
        return cls.sample_name

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> ArrayDataset:
        cls.check(spec, augment=augment)
        (path,), options = cls.parse(spec)
        found = find_splits(Path(path), options)
        share = share_of(options.validation) if options.reader > 2 else 0.0
        splits = _choose(path, found, options)
        columns = Columns(path, splits["train"], options)
        dataset = open_rows(splits, columns, "hf", augment, share=share)
        used = [rows.source for rows in splits.values()]
        unused = (one for one in found.values() if not any(s.startswith(one.source) for s in used))
        if left_out := tuple(file for one in unused for file in one.files):
            names = listed([Path(file).name for file in left_out], 3)
            dataset.reading = replace(dataset.reading, left_out=left_out).noting(
                f"not read: {names}"
            )
        return dataset


def _choose(path: str, found: dict[str, Found], options: HuggingFaceOptions) -> dict[Split, Rows]:
    """Select the training and validation rows from the available splits, according to `options`."""
    train, validation = options.train, options.validation
    if options.reader == 1:
        validation = validation or next(filter(found.get, FIRST_VALIDATION_NAMES), "")
    elif train == "train":
        train = pick_split(found, "train", path) or train
    training = _part(path, found, "train", train)
    if share := share_of(validation):
        if options.reader > 2:
            # `open_rows` divides these rows once it knows their classes.
            return {"train": training, "validation": training}
        last = training.rows[-max(1, round(share * len(training.rows))) :]
        aside = Rows(training.table, last, f"{path}, validation", f"its last {share:.0%}")
    else:
        validation = validation or pick_split(found, "validation", path) or "validation"
        aside = _part(path, found, "validation", validation)
    # Unless the user has chosen the training rows, exclude the validation rows from them.
    is_part = aside.table is training.table and aside.rows != training.rows
    if is_part and (share or "[" not in train) and options.reader > 1:
        before = range(training.rows.start, aside.rows.start)
        after = range(aside.rows.stop, training.rows.stop)
        if bool(before) != bool(after):
            training = replace(training, rows=before or after)
    return {"train": training, "validation": aside}


def _part(path: str, splits: dict[str, Found], split: Split, text: str) -> Rows:
    """Return the rows that a split slice such as `train[:90%]` selects.

    Percentages are rounded as in the Hugging Face `datasets` library.
    """
    if not (match := _PART.fullmatch(text)):
        raise UserError(f"{path}: got {split}={text}, expected NAME, NAME[:90%] or NAME[100:]")
    name = match[1]
    if name not in splits:
        alike = [other for other in splits if other.lower() == name.lower()]
        if not alike and any(name in names for names in SPLIT_NAMES.values()):
            alike = [other for other in splits if split_in(other) == split_in(name)]
        if len(alike) != 1:
            raise UserError(
                f"{path}: {unknown('split', name, splits)} (to use part of a split, write "
                "validation=train[90%:])"
            )
        name = alike[0]
    table = splits[name].open()

    def border(number: str | None) -> int | None:
        if number is None or not number.strip("-_%"):
            return None
        value = int(number.removesuffix("%").replace("_", ""))
        return round(value * len(table) / 100) if number.endswith("%") else value

    rows = range(len(table))[border(match[2]) : border(match[3])]
    if not rows:
        raise DataError(f"{path}: the slice {text} is empty. Choose a larger slice.")
    return Rows(table, rows, f"{path}, {split}", splits[name].source + text[match.end(1) :])
