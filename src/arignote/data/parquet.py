"""Parquet and Arrow files that a pattern names, read by the library `datasets` as in `data.hf`."""

from __future__ import annotations

import glob
from pathlib import Path
from typing import Any

from arignote.config.spec import Spec
from arignote.data.base import ArrayDataset, Split
from arignote.data.hf import (
    ColumnOptions,
    check_library,
    is_image,
    is_label,
    is_text,
    library,
    open_rows,
)
from arignote.data.patterns import find_files, split_files
from arignote.errors import DataError

_IN_FOLDER = ("train-*.parquet", "data/train-*.parquet", "train/*.arrow")


class ParquetOptions(ColumnOptions):
    """Which files are used for validation, which columns are read, and how."""

    validation: str = ""
    """The pattern of the validation files; empty: it follows from that of the training files."""


class Parquet(ArrayDataset):
    """`parquet:DIR` or `parquet:PATTERN`: samples (3, H, W) of images, or (length,) word numbers.

    Unlike `hf:`, it chooses columns by their types, and labels must be whole numbers.
    """

    sample_name = ""
    reads_samples = True
    form = (
        "parquet:DIR_OR_PATTERN[,validation=PATTERN][,image=,text=,label=COLUMN][,size=N]"
        "[,num_classes=N][,vocabulary=10000,length=200]"
    )
    options_type = ParquetOptions

    @classmethod
    def check(cls, spec: Spec, *, augment: str) -> str:
        """Like `ArrayDataset.check`, but only look for the files."""
        cls._find(spec)
        return cls.sample_name

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> ArrayDataset:
        (path,), options = cls.parse(spec)
        splits = {split: _load(paths) for split, paths in cls._find(spec).items()}
        features = splits["train"].features
        candidates = {
            option: [name for name, feature in features.items() if fits(feature)]
            for option, fits in (("image", is_image), ("text", is_text), ("label", is_label))
        }
        named = [name for name in candidates["label"] if getattr(features[name], "names", None)]
        if len(named) == 1:
            candidates["label"] = named
        return open_rows(
            path, splits, options, candidates, name="parquet", augment=augment, allow_gaps=True
        )

    @classmethod
    def _find(cls, spec: Spec) -> dict[Split, list[str]]:
        (pattern,), options = cls.parse(spec)
        check_library("parquet")
        if (folder := Path(pattern)).is_dir():
            inside = (str(folder / name) for name in _IN_FOLDER)
            if not (pattern := next(filter(find_files, inside), "")):
                raise DataError(f"{folder} holds none of {', '.join(_IN_FOLDER)}: name the files")
        return split_files(pattern, options.validation)


def _load(paths: list[str]) -> Any:
    """The rows of all files in order, as a `datasets.Dataset`."""
    with library(paths[0] if len(paths) == 1 else f"one of {paths[0]} to {paths[-1]}") as datasets:
        if paths[0].endswith(".arrow"):
            return datasets.concatenate_datasets(list(map(datasets.Dataset.from_file, paths)))
        return datasets.Dataset.from_parquet([glob.escape(str(Path(p).absolute())) for p in paths])
