"""Whatever Hugging Face's library `datasets` reads from local files: labeled images or texts.

Parquet, Arrow, WebDataset's tars, CSV, JSON, text, folders of images, and what `save_to_disk`
wrote. The library maps tables into memory, so that any row can be read at any time. Images are
decoded by us, in the loaders, and texts become word numbers.
"""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from arignote.config.settings import Count
from arignote.config.spec import Spec
from arignote.data.augment import open_augment
from arignote.data.base import ArrayDataset, Split, refuse_augmentation
from arignote.data.decode import read_file
from arignote.data.imagefolder import VALIDATION_FOLDERS, EncodedSplits
from arignote.data.images import ImageFiles
from arignote.data.labels import LabelOptions, LocatedLabels, check_labels
from arignote.data.words import LabeledTexts, WordOptions
from arignote.errors import DataError, UserError, unknown

_LABEL_COLUMNS = ("label", "labels", "cls")


class ColumnOptions(LabelOptions, WordOptions):
    """Which columns of a table are read, and the options of images and of texts."""

    image: str = ""
    """The column of images; empty: the only one."""
    text: str = ""
    """The column of texts; empty: the only one, if there are no images."""
    label: str = ""
    """The column of labels, whole numbers or names; empty: label, or the only one of numbers."""
    size: Count = 0
    """Resize the shorter side of images to this many pixels; 0: keep their size."""


class HuggingFaceOptions(ColumnOptions):
    """Which splits and columns are read, and how."""

    train: str = "train"
    """The split to train on, `NAME` or a part of it such as `train[:90%]`."""
    validation: str = ""
    """The split to validate on, likewise; empty: validation or test."""


class HuggingFace(ArrayDataset):
    """`hf:PATH`: a folder or a file; samples (3, H, W) of images, or (length,) word numbers."""

    sample_name = ""
    reads_samples = True
    form = (
        "hf:PATH[,train=SPLIT,validation=SPLIT][,image=,text=,label=COLUMN][,size=N][,num_classes=N]"
        "[,vocabulary=10000,length=200]"
    )
    options_type = HuggingFaceOptions

    @classmethod
    def check(cls, spec: Spec, *, augment: str) -> str:
        """Like `ArrayDataset.check`, but read no file."""
        (path,), _ = cls.parse(spec)
        if not Path(path).exists():
            raise DataError(f"data set hf: {path} does not exist: name a folder or a file")
        check_library("hf")
        open_augment(augment)
        return cls.sample_name

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> ArrayDataset:
        cls.check(spec, augment=augment)
        (path,), options = cls.parse(spec)
        splits = _load_splits(path, options)
        features = splits["train"].features

        def find(fits: Callable[[Any], bool], *preferred: str) -> list[str]:
            # WebDataset's columns of keys and paths begin with underscores.
            fitting = [name for name, f in features.items() if fits(f) and name[:2] != "__"]
            return [name for name in preferred if name in features][:1] or fitting

        candidates = {
            "image": find(is_image, "image"),
            "text": find(is_text, "text"),
            "label": find(is_label, *_LABEL_COLUMNS),
        }
        return open_rows(path, splits, options, candidates, name="hf", augment=augment)


def check_library(name: str) -> None:
    """Raise a UserError unless the library is installed, which the data set `name` needs."""
    if importlib.util.find_spec("datasets") is None:
        raise UserError(f"data set {name} needs the package datasets: pip install datasets")


@contextmanager
def library(path: str) -> Iterator[Any]:
    """Import `datasets`, and turn whatever it raises about `path` into a DataError."""
    # Local files are all we read; without this the library asks its servers first.
    os.environ.setdefault("HF_HUB_OFFLINE", "1")
    import datasets

    datasets.disable_progress_bars()
    # It would log a damaged file before it raises the error, and we report that in one line.
    datasets.logging.set_verbosity(datasets.logging.CRITICAL)
    try:
        yield datasets
    except UserError:
        raise
    except Exception as error:
        # The library raises errors of many kinds, with the cause in the first of them.
        while error.__cause__ is not None:
            error = error.__cause__  # type: ignore[assignment]
        reason = str(error).partition("\n")[0]
        raise DataError(
            f"{path} cannot be read by datasets ({type(error).__name__}: {reason})"
        ) from None


def open_rows(
    path: str,
    splits: dict[Split, Any],
    options: ColumnOptions,
    candidates: Mapping[str, list[str]],
    *,
    name: str,
    augment: str,
    allow_gaps: bool = False,
) -> ArrayDataset:
    """Open the labeled images or texts in `splits`, each of which is a `datasets.Dataset`.

    Args:
        candidates: for image, text and label, the columns to choose from if `options` name none.
        name: the name of the reader, for messages.
        allow_gaps: see `check_labels`.

    Raises:
        UserError: the columns are missing or ambiguous, or do not fit the options.
    """
    columns = _Columns(path, splits["train"].features, candidates)
    image = "" if options.text else columns.choose("image", options.image, is_image)
    text = "" if image else columns.choose("text", options.text, is_text)
    label = columns.choose("label", options.label, is_label)
    if not (image or text) or not label:
        raise DataError(f"{path} needs a column of images or texts, and one of labels: {columns}")
    columns.compare(splits["validation"].features, image or text, label)
    located, names = _read_labels(path, splits, label)
    labels, classes = check_labels(
        located, options.num_classes, names, f"column {label}", allow_gaps=allow_gaps
    )
    if image:
        with library(path):
            files: dict[Split, ImageFiles] = {
                split: _Images(rows, image, f"{path}, {split}") for split, rows in splits.items()
            }
        encoded = EncodedSplits(files, labels, classes)
        return encoded.open(size=options.size, keep=True, augment=augment)
    refuse_augmentation(augment, name)
    texts = {split: _Texts(rows, text) for split, rows in splits.items()}
    return LabeledTexts(
        texts, labels, classes, vocabulary=options.vocabulary, length=options.length
    )


def _load_splits(path: str, options: HuggingFaceOptions) -> dict[Split, Any]:
    """The rows of each split, a `datasets.Dataset`."""
    with library(path) as datasets:
        splits = _load(datasets, Path(path))
        asked = options.validation or next(
            (name for name in VALIDATION_FOLDERS if name in splits), "validation"
        )
        lengths = {name: len(split) for name, split in splits.items()}
        found: dict[Split, Any] = {"train": options.train, "validation": asked}
        for split, text in found.items():
            name = text.partition("[")[0]
            if name not in splits:
                raise UserError(
                    f"{path}: {unknown('split', name, splits)}; a part of one is "
                    "validation=train[90%:] (and train=train[:90%])"
                )
            (part,) = datasets.ReadInstruction.from_spec(text).to_absolute(lengths)
            rows = range(part.from_ or 0, lengths[name] if part.to is None else part.to)
            if not rows:
                raise DataError(f"{path}: {text} is empty: choose a larger part")
            found[split] = splits[name].select(rows).flatten()
    return found


def _load(datasets: Any, path: Path) -> Any:
    """All splits of what is stored at `path`, by name."""
    path = path.resolve()  # The library takes "." for the name of a data set.
    if path.is_file():
        return datasets.load_dataset(str(path.parent), data_files=path.name)
    if (path / "dataset_dict.json").is_file():
        return datasets.load_from_disk(str(path))
    if (path / "state.json").is_file():
        return {"train": datasets.load_from_disk(str(path))}
    return datasets.load_dataset(str(path))


class _Columns:
    """The columns of a table and their types."""

    def __init__(self, path: str, features: Any, candidates: Mapping[str, list[str]]) -> None:
        self._path, self._features, self._candidates = path, features, candidates

    def __str__(self) -> str:
        kinds = {name: getattr(f, "dtype", type(f).__name__) for name, f in self._features.items()}
        return "its columns are " + ", ".join(f"{name} ({kind})" for name, kind in kinds.items())

    def choose(self, option: str, asked: str, fits: Callable[[Any], bool]) -> str:
        """The column `asked` for, the candidate called `option`, or the only one; or none.

        Raises:
            UserError: there is no such column, or several fit.
        """
        if asked:
            if asked not in self._features:
                raise UserError(f"{self._path}: {unknown('column', asked, self._features)}")
            if option != "label" and not fits(self._features[asked]):
                raise UserError(f"{self._path}: column {asked} holds no {option}s: {self}")
            return asked
        found = self._candidates[option]
        if option in found:
            return option
        if len(found) > 1:
            raise UserError(
                f"{self._path}: {', '.join(found)} may all be the {option}: choose one with "
                f"{option}=COLUMN"
            )
        return "".join(found)

    def compare(self, validation: Any, *names: str) -> None:
        """Raise a DataError unless the `validation` features have the same columns `names`."""
        for name in names:
            ours, theirs = self._features[name], validation.get(name)
            # The same number must not stand for different classes.
            classes = [getattr(feature, "names", None) for feature in (ours, theirs)]
            same = all(fits(ours) == fits(theirs) for fits in (is_image, is_text, is_label))
            if not same or (all(classes) and classes[0] != classes[1]):
                raise DataError(
                    f"{self._path}: column {name} is missing in the validation files, or has "
                    "another type or other classes there: write both splits in the same way"
                )


def is_image(feature: Any) -> bool:
    """Whether a column holds images: bytes, or structures with a field `bytes`."""
    if isinstance(feature, dict):
        feature = feature.get("bytes")
    is_bytes = getattr(feature, "dtype", "") in ("binary", "large_binary")
    return is_bytes or type(feature).__name__ == "Image"


def is_text(feature: Any) -> bool:
    """Whether a column holds strings."""
    return getattr(feature, "dtype", "") in ("string", "large_string")


def is_label(feature: Any) -> bool:
    """Whether a column holds whole numbers."""
    return str(getattr(feature, "dtype", "")).startswith(("int", "uint"))


def _read_labels(
    path: str, splits: dict[Split, Any], column: str
) -> tuple[dict[Split, LocatedLabels], tuple[str, ...]]:
    """The labels of both splits, and the names of the classes if they have some."""
    feature = splits["train"].features[column]
    names = tuple(getattr(feature, "names", None) or ())
    values = {
        split: rows.select_columns([column]).with_format("numpy")[:][column]
        for split, rows in splits.items()
    }
    if is_text(feature):
        names = tuple(sorted({str(name) for name in values["train"] if name is not None}))
        numbers = {name: number for number, name in enumerate(names)}
        for split, each in values.items():
            for row, name in enumerate(each):
                if name not in numbers:
                    raise DataError(
                        f"{path}, {split} row {row}: got label {name}, expected a name that "
                        "training rows have"
                    )
            values[split] = np.array([numbers[name] for name in each])
    elif not is_label(feature):
        kind = getattr(feature, "dtype", feature)
        raise UserError(f"{path}: column {column} holds {kind}, expected whole numbers or names")
    for split, each in values.items():
        # The library turns a column of whole numbers into floats if a value is missing.
        if each.dtype.kind == "f":
            raise DataError(
                f"{path}, {split} row {np.argmax(np.isnan(each))} has no label: leave out that row"
            )
    located = {split: LocatedLabels(each, f"{path}, {split} row") for split, each in values.items()}
    return located, names


class _Images(ImageFiles):
    """The images of a column."""

    def __init__(self, rows: Any, column: str, name: str) -> None:
        import datasets

        self._rows = rows.select_columns([column]).cast_column(column, datasets.Image(decode=False))
        self._column, self._name = column, name

    def __len__(self) -> int:
        return len(self._rows)

    def name(self, index: int) -> str:
        return f"{self._name}: image {index}"

    def read(self, index: int) -> bytes:
        image = self._rows[index][self._column]
        if image is None or (image["bytes"] is None and not image["path"]):
            raise DataError(f"{self.name(index)} is missing: leave out that row")
        return image["bytes"] if image["bytes"] is not None else read_file(image["path"])


class _Texts:
    """The texts of a column, read again by each loop."""

    def __init__(self, rows: Any, column: str) -> None:
        self._rows, self._column = rows.select_columns([column]), column

    def __iter__(self) -> Iterator[str]:
        return (row[self._column] or "" for row in self._rows)
