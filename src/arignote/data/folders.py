"""Find the samples of a dataset that uses the directory layout `SPLIT/CLASS/FILE`."""

from __future__ import annotations

import hashlib
import os
import re
import unicodedata
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import Field

from arignote.base.errors import DataError, UserError, unknown
from arignote.data.base import ReaderOptions, Split
from arignote.data.labels import Labels, name_key
from arignote.data.reading import Reading, listed

SPLIT_NAMES = {
    "train": ("train", "training"),
    "validation": ("val", "validation", "valid", "dev", "eval", "evaluation"),
    "test": ("test", "testing"),
}
"""Common names for each split. The test split is tried last, because it often has no labels."""
VALIDATION_NAMES = (*SPLIT_NAMES["validation"], *SPLIT_NAMES["test"])
FIRST_VALIDATION_NAMES = ("val", "validation", "test")
"""The validation split names that `reader=1` recognizes."""
_NO_CLASS = re.compile(r"(test(ing)?|val(idation)?)([-_ ]?(set|data|images))?", re.IGNORECASE)
"""Names that suggest a split rather than a class. `train` and `valid` are common class names."""
_LITTER = re.compile(
    r"\..*|__macosx|__pycache__|(eh)?thumbs\.db|desktop\.ini|icon\r|~\$.*|.*zone\.identifier"
    r"|\$recycle\.bin|system volume information|lost\+found|@eadir|@recycle|@recently-snapshot"
    r"|#recycle|[#~]snapshot|network trash folder|temporary items",
    re.IGNORECASE | re.DOTALL,
)


def is_litter(name: str) -> bool:
    """Return whether `name` is a hidden or system file to ignore, such as Thumbs.db."""
    return _LITTER.fullmatch(name) is not None


def name_words(name: str) -> list[str]:
    """Split a file name into lowercase words: `X_train2` and `xTrain` both give x and train."""
    return re.findall("[a-z]+", re.sub("(?<=[a-z])(?=[A-Z])", " ", name).lower())


def split_in(name: str) -> str:
    """Return the split that a name like `seg_Train` refers to, or "" if it is unclear."""
    words = {word.removesuffix("set") for word in name_words(name)}
    found = [split for split, names in SPLIT_NAMES.items() if words & set(names)]
    return found[0] if len(found) == 1 else ""


def pick_split(names: Iterable[str], split: Split, where: object) -> str:
    """Return the entry of `names` that matches the given dataset split, or "" if none matches.

    Raises:
        UserError: several names match equally well.
    """
    names = list(names)
    for kind in ("train",) if split == "train" else ("validation", "test"):
        for usual in SPLIT_NAMES[kind]:
            if same := [name for name in names if name.lower() == usual]:
                return usual if usual in same else same[0]
        mentioned = [name for name in names if split_in(name) == kind]
        if len(mentioned) > 1:
            raise UserError(
                f"{where}: any of {', '.join(mentioned)} could be the {split} split. Choose one "
                f"with {split}=NAME, or rename it to {SPLIT_NAMES[split][0]}"
            )
        if mentioned:
            return mentioned[0]
    return ""


def share_of(text: str) -> float:
    """Parse a fraction written as `0.1` or `10%`. Return 0 for any other string."""
    match = re.fullmatch(r"(0?\.[0-9]+)|([0-9][0-9]?)%", text)
    return (float(match[1]) if match[1] else int(match[2]) / 100) if match else 0.0


def held_out_count(share: float, size: int) -> int:
    """Return how many of a class's `size` samples to validate on, leaving one for training."""
    return min(max(1, round(share * size)), size - 1)


def refuse_split_as_class(folder: Path, classes: Iterable[str], advice: str) -> None:
    """Raise a `DataError` that ends with `advice` if a class in `folder` is named like a split."""
    for name in filter(_NO_CLASS.fullmatch, classes):
        raise DataError(
            f"{folder / name} would become a class, but its name suggests that it holds test or "
            f"validation samples. Move it out of {folder}. If it really is a class, {advice}"
        )


class FolderOptions(ReaderOptions):
    """Dataset options that select the training and validation directories."""

    reader: Annotated[int, Field(ge=1, le=3)] = 3
    """Versions 1 and 2 accept a class directory that is named like a split, such as `test`."""
    train: str = ""
    """The training directory. If empty, it is found by name. With `.`, all directories are classes.
    """
    validation: str = ""
    """The validation directory, or a fraction to hold out per class. Default: val, else test."""


class Listing(NamedTuple):
    """The files, labels and class names found by scanning a dataset directory."""

    files: dict[Split, list[str]]
    labels: dict[Split, Labels]
    classes: tuple[str, ...]
    reading: Reading


@dataclass(frozen=True)
class Folders:
    """Scans a dataset directory for its splits, classes and sample files.

    Attributes:
        suffixes: the file extensions of the samples.
        ignored: names of directories that are not classes.
    """

    suffixes: tuple[str, ...]
    options: FolderOptions = FolderOptions()  # noqa: RUF009 - it is frozen
    ignored: tuple[str, ...] = ()

    def entries(self, folder: Path | str) -> list[os.DirEntry[str]]:
        """Return the entries of a directory, sorted by name, without hidden and system files.

        Raises:
            DataError: the directory cannot be listed.
        """
        hidden = is_litter if self.options.reader > 1 else lambda name: name.startswith(".")
        try:
            with os.scandir(folder) as entries:
                visible = [entry for entry in entries if not hidden(entry.name)]
        except OSError as error:
            raise DataError(
                f"cannot list the directory {folder} ({error.strerror}). Make sure that it is "
                "readable."
            ) from None
        return sorted(visible, key=lambda entry: self._normal(entry.name))

    def _normal(self, name: str) -> str:
        # macOS stores accents as separate combining characters.
        return unicodedata.normalize("NFC", name) if self.options.reader > 1 else name

    def walk(self, folder: Path | str, above: tuple[str, ...] = ()) -> Iterator[str]:
        """Recursively yield the paths of all files in a directory, skipping symlink cycles."""
        real = os.path.realpath(folder)
        if real in above:
            return
        entries = self.entries(folder)
        inner = [entry.path for entry in entries if self.options.reader > 1 and entry.is_dir()]
        # A broken link counts as a file. Otherwise, one host might find fewer than the others.
        yield from (entry.path for entry in entries if not (inner and entry.is_dir()))
        for path in inner:
            yield from self.walk(path, (*above, real))

    def samples(self, folder: Path, left_out: list[str]) -> list[str]:
        """Return the sample files under `folder`, and append all other files to `left_out`."""
        found: list[str] = []
        for path in self.walk(folder):
            (found if path.lower().endswith(self.suffixes) else left_out).append(path)
        return found

    def no_samples(self, folder: Path) -> DataError:
        """Return the error to raise when a directory contains no sample files."""
        return DataError(
            f"{folder} contains no {listed(self.suffixes, 3)} files. Add some files, or remove the "
            "directory."
        )

    def class_folders(self, folder: Path) -> dict[str, Path]:
        """Return a mapping from class name to subdirectory for a split's directory.

        Raises:
            DataError: there are no class directories, or two of them have the same name.
        """
        found: dict[str, Path] = {}
        for entry in self.entries(folder):
            if entry.is_dir() and entry.name not in self.ignored:
                if self._normal(entry.name) in found:
                    raise DataError(
                        f"{folder} contains two directories named {entry.name}. Merge them into "
                        "one."
                    )
                found[self._normal(entry.name)] = Path(entry.path)
        if not found:
            raise DataError(
                f"{folder} contains no class directories (expected "
                f"{folder}/CLASS/*{self.suffixes[0]})"
                + (
                    ". If this split is unlabeled, add validation=0.1 to validate on part of the "
                    "training set."
                    if split_in(folder.name) == "test"
                    else ""
                )
            )
        return found

    def subfolders(self, folder: Path) -> list[str]:
        """Return the names of the subdirectories of `folder`."""
        return [entry.name for entry in self.entries(folder) if entry.is_dir()]

    def unwrapped(self, folder: Path, *, is_split: bool) -> Path:
        """Skip redundant wrapper directories, such as those left by extracting an archive."""
        while self.options.reader > 1 and len(names := self.subfolders(folder)) == 1:
            is_same = split_in(names[0]) == (split_in(folder.name) if is_split else "")
            if (
                not is_same
                or (folder / names[0]).is_symlink()
                or not self.subfolders(folder / names[0])
            ):
                break
            folder /= names[0]
        return folder

    @property
    def _share(self) -> float:
        return share_of(self.options.validation)

    def find_splits(self, folder: Path) -> dict[Split, Path]:
        """Return the directory of each dataset split.

        If validation samples are held out from the training set, only `train` is returned.

        Raises:
            UserError: a directory is missing, or several directories match.
        """
        folder = folder if self.options.train else self.unwrapped(folder, is_split=False)
        names = self.subfolders(folder)
        asked: dict[Split, str] = {"train": self.options.train}
        if not self._share:
            asked["validation"] = self.options.validation
        found: dict[Split, Path] = {}
        for split, name in asked.items():
            usual = ("train",) if split == "train" else FIRST_VALIDATION_NAMES
            if name and not (folder / name).is_dir():
                raise UserError(f"{folder}: {unknown('folder', name, names)}")
            if self.options.reader == 1:
                name = name or next((one for one in usual if one in names), "")
            elif self._share and not any(self.subfolders(folder / n) for n in names if split_in(n)):
                # A class may be called train or test_tube.
                name = name or "."
            else:
                name = name or pick_split(names, split, folder)
            if not name:
                raise DataError(
                    f"{folder} has no subdirectory named {' or '.join(usual)} (expected "
                    f"{folder}/{usual[0]}/CLASS/*{self.suffixes[0]}). Create it, or add "
                    "validation=0.1 to hold out 10% of each class for validation."
                )
            found[split] = (
                self.unwrapped(folder / name, is_split=True) if split_in(name) else folder / name
            )
        return found

    def find_classes(self, folder: Path) -> dict[Split, dict[Path, str]]:
        """Map each split's class directories to class names, without listing the sample files.

        Raises:
            UserError: a directory is missing, unexpected, or cannot be listed.
        """
        places = self.find_splits(folder)
        splits = {split: self.class_folders(path) for split, path in places.items()}
        classes = splits["train"]
        keys = {name_key(name): name for name in classes}
        keys = keys if len(keys) == len(classes) else {}
        found: dict[Split, dict[Path, str]] = {split: {} for split in splits}
        for split, folders in splits.items():
            for name, path in folders.items():
                if (known := name if name in classes else keys.get(name_key(name))) is not None:
                    found[split][path] = known
                elif any(self.walk(path)):
                    raise DataError(f"{path.parent}: {unknown('class', name, classes)}")
        if self.options.reader > 2:
            # A name that the validation set uses too is certainly a class.
            unconfirmed = [n for n in classes if n not in found.get("validation", {}).values()]
            self._refuse_splits_as_classes(folder, places, unconfirmed)
        return found

    def _refuse_splits_as_classes(
        self, folder: Path, places: dict[Split, Path], classes: list[str]
    ) -> None:
        train, validation = places["train"], places.get("validation")
        if validation and validation.parent == train and validation.name in classes:
            raise DataError(
                f"{validation} is the validation set, but it would also become a class of the "
                f"training set. Move the class directories into {train / 'train'}, and remove the "
                "train option."
            )
        if self.options.train != ".":
            advice = "add train=. to the dataset's options."
            if train != folder:
                rest = os.path.relpath(validation, train) if validation else self.options.validation
                advice = (
                    f"pass {train},train=.,validation={rest} as the dataset's path and options."
                )
            refuse_split_as_class(train, classes, advice)

    def list_labeled(self, folder: Path) -> Listing:
        """List the files and labels of both splits, sorted by class and then by name.

        Raises:
            UserError: `find_classes` fails, or a split or a training class has no samples.
        """
        splits, places = self.find_classes(folder), self.find_splits(folder)
        numbers = {name: number for number, name in enumerate(splits["train"].values())}
        left_out = [e.path for p in places.values() for e in self.entries(p) if not e.is_dir()]
        groups: dict[Split, list[tuple[int, list[str]]]] = {"train": [], "validation": []}
        for split, folders in splits.items():
            for path, name in folders.items():
                files = self.samples(path, left_out)
                if not files and split == "train":
                    raise self.no_samples(path)
                aside = self._set_aside(files, path) if self._share else set()
                groups[split].append((numbers[name], [f for f in files if f not in aside]))
                groups["validation"].append((numbers[name], [f for f in files if f in aside]))
        sources = [str(path) for path in places.values()] + [f"{self._share:.0%} of each class"]
        reading = Reading(sources[0], sources[1], left_out=tuple(left_out))
        listing = Listing({}, {}, tuple(numbers), reading)
        for split, pairs in groups.items():
            listing.files[split] = [file for _, files in pairs for file in files]
            if not listing.files[split] and self._share:
                raise DataError(
                    f"{folder} has only one sample per class, which leaves none for validation. "
                    "Add more samples."
                )
            if not listing.files[split]:
                raise self.no_samples(places[split])
            listing.labels[split] = np.repeat([n for n, _ in pairs], [len(f) for _, f in pairs])
        return listing

    def _set_aside(self, files: list[str], folder: Path) -> set[str]:
        """Select validation files by hashing their names, so that all hosts pick the same files."""

        def digest(file: str) -> bytes:
            return hashlib.sha256(os.fsencode(self._normal(file[len(str(folder)) :]))).digest()

        return set(sorted(files, key=digest)[: held_out_count(self._share, len(files))])
