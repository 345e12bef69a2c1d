"""The `parquet:` dataset, which reads Parquet and Arrow files with Hugging Face `datasets`."""

from __future__ import annotations

from pathlib import Path

from arignote.base.errors import DataError
from arignote.config.spec import Spec
from arignote.data.base import ArrayDataset, Split
from arignote.data.patterns import find_files, named, split_files
from arignote.data.tables.columns import ColumnOptions, Columns
from arignote.data.tables.labeled import open_rows
from arignote.data.tables.library import check_library, load_files
from arignote.data.tables.rows import Rows

_IN_FOLDER = ("train-*.parquet", "data/train-*.parquet", "train/*.arrow", "*train*.parquet")


class ParquetOptions(ColumnOptions):
    """Options of the `parquet:` dataset, which select the validation files and the columns."""

    validation: str = ""
    """The pattern of the validation files. If empty, it is derived from the training pattern."""


class Parquet(ArrayDataset):
    """An image or text classification dataset in Parquet or Arrow files (`parquet:DIR_OR_PATTERN`).

    Unlike `hf:`, it prefers a label column that has class names or an integer type.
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
        """Validate the options and check that the data files exist, without reading them."""
        cls._find(spec)
        return cls.sample_name

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> ArrayDataset:
        (path,), options = cls.parse(spec)
        splits: dict[Split, Rows] = {}
        for split, paths in cls._find(spec).items():
            table = load_files(paths)
            if not len(table):
                raise DataError(f"{named(paths)} contains no rows. Pass files that contain data.")
            splits[split] = Rows(table, range(len(table)), f"{path}, {split}", named(paths))
        columns = Columns(path, splits["train"], options, prefers_types=True)
        return open_rows(splits, columns, "parquet", augment)

    @classmethod
    def _find(cls, spec: Spec) -> dict[Split, list[str]]:
        (pattern,), options = cls.parse(spec)
        check_library("parquet")
        if (folder := Path(pattern)).is_dir():
            inside = (str(folder / name) for name in _IN_FOLDER)
            if not (pattern := next(filter(find_files, inside), "")):
                raise DataError(
                    f"{folder} contains none of {', '.join(_IN_FOLDER)}. Specify the files "
                    "explicitly."
                )
        return split_files(pattern, options.validation, options.reader)
