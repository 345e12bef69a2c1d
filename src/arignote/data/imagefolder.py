"""Folders of JPEG and PNG files, one folder a class."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import numpy as np

from arignote.config.augment_options import parse_augment
from arignote.config.settings import Count
from arignote.config.spec import Options, Spec
from arignote.data.base import Split
from arignote.data.decode import BadImageError, decode, read_file
from arignote.data.images import EncodedImages, ImageDataset, ImageFiles
from arignote.data.labels import Labels
from arignote.errors import DataError, unknown
from arignote.log import logger

SUFFIXES = (".jpg", ".jpeg", ".png")
# Some data sets have all of them, and then the images in test often have no labels.
VALIDATION_FOLDERS = ("val", "validation", "test")
_SIGNATURES = (b"\xff\xd8\xff", b"\x89PNG\r\n\x1a\n")
"""The first bytes of a JPEG and of a PNG file."""


class EncodedSplits(NamedTuple):
    """Labeled image files for training and for validation."""

    files: dict[Split, ImageFiles]
    labels: dict[Split, Labels]
    classes: tuple[str, ...]

    def open(self, *, size: int, keep: bool, augment: str) -> ImageDataset:
        """The data set; see `EncodedImages` for `size` and `keep`.

        Raises:
            DataError: the first image is damaged.
            UserError: `augment` is no augmentation.
        """
        # Resized crops are decoded from the files in every epoch.
        kept = {"train": parse_augment(augment).crop != "resized-crop", "validation": True}
        images = {
            split: EncodedImages(files, size=size, keep=keep and kept[split])
            for split, files in self.files.items()
        }
        return ImageDataset(images, self.labels, self.classes, augment=augment)


class ImageFolderOptions(Options):
    """How images are decoded."""

    size: Count = 0
    """Pixels a side: the shorter side is resized to it, the middle is kept; 0: as they are."""
    keep: bool = True
    """Keep decoded images in memory if a split fits into 2 GiB."""
    skip_bad: bool = False
    """Decode every file at the start, and leave out those that are not a whole JPEG or PNG."""


class ImageFolder(ImageDataset):
    """`imagefolder:DIR`: samples (3, H, W), classes named after the folders in DIR/train.

    Validation images are in DIR/val, DIR/validation or DIR/test, the first of these that exists.
    Names that begin with a dot are ignored. All images become RGB.
    """

    reads_samples = True
    form = "imagefolder:DIR[,size=N][,keep=false][,skip_bad=true]"
    options_type = ImageFolderOptions

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> ImageDataset:
        folder, options = cls.parse_folder(spec)
        source = list_images(folder, skip_bad=options.skip_bad)
        return source.open(size=options.size, keep=options.keep, augment=augment)

    @classmethod
    def check(cls, spec: Spec, *, augment: str) -> str:
        """Like `ArrayDataset.check`, but only list the classes, not their images."""
        find_classes(cls.parse_folder(spec)[0])
        return cls.sample_name


def list_images(folder: Path, *, skip_bad: bool = False) -> EncodedSplits:
    """The images in `folder`, class by class, in the order of their names.

    Args:
        skip_bad: see `ImageFolderOptions`.

    Raises:
        DataError: a folder is missing, empty, unexpected, or cannot be listed.
    """
    paths, labels, classes = list_labeled(folder, SUFFIXES)
    if skip_bad:
        for split in paths:
            paths[split], labels[split] = _without_bad(paths[split], labels[split])
    return EncodedSplits({split: ImageFiles(paths[split]) for split in paths}, labels, classes)


def _without_bad(paths: list[str], labels: Labels) -> tuple[list[str], Labels]:
    with ThreadPoolExecutor(4) as pool:
        good = np.array(list(pool.map(_is_whole, paths)))
    bad = np.flatnonzero(~good)
    if len(lost := np.setdiff1d(labels[bad], labels[good])):
        raise DataError(
            f"{Path(paths[np.argmax(labels == lost[0])]).parent} holds only bad images: put good "
            "ones there, or remove the folder"
        )
    if len(bad):
        named = ", ".join(paths[index] for index in bad[:3]) + (", ..." if len(bad) > 3 else "")
        logger.warning("skip_bad left out %d of %d images: %s", len(bad), len(paths), named)
    return [paths[index] for index in np.flatnonzero(good)], labels[good]


def _is_whole(path: str) -> bool:
    # An error in reading is raised. If it counted as a bad image, a failing disk would give the
    # workers different data sets.
    content = read_file(path)
    try:
        decode(content, path, None)
    except BadImageError:
        return False
    return content.startswith(_SIGNATURES)


def list_labeled(
    folder: Path, suffixes: tuple[str, ...], ignored: tuple[str, ...] = ()
) -> tuple[dict[Split, list[str]], dict[Split, Labels], tuple[str, ...]]:
    """List the files and the labels of each split, and the classes; see `find_classes`."""
    splits = find_classes(folder, suffixes, ignored)
    classes = tuple(splits["train"])
    files: dict[Split, list[str]] = {}
    labels: dict[Split, Labels] = {}
    for split, folders in splits.items():
        paths = [list_files(path, suffixes) for path in folders.values()]
        files[split] = [path for each in paths for path in each]
        labels[split] = np.repeat([classes.index(name) for name in folders], list(map(len, paths)))
    return files, labels, classes


def find_classes(
    folder: Path, suffixes: tuple[str, ...] = SUFFIXES, ignored: tuple[str, ...] = ()
) -> dict[Split, dict[str, Path]]:
    """Find the folder of each class, by split, without listing the files in them.

    Args:
        suffixes: how the names of the samples end.
        ignored: names of folders that are not classes.

    Raises:
        DataError: a folder is missing, empty, unexpected, or cannot be listed.
    """
    found: dict[Split, dict[str, Path]] = {}
    choices: dict[Split, tuple[str, ...]] = {"train": ("train",), "validation": VALIDATION_FOLDERS}
    for split, names in choices.items():
        path = next((folder / name for name in names if (folder / name).is_dir()), None)
        if path is None:
            raise DataError(
                f"{folder} has no folder {' or '.join(names)}: expected "
                f"{folder}/{names[0]}/CLASS/*{suffixes[0]}"
            )
        entries = [each for each in _entries(path) if each.is_dir() and each.name not in ignored]
        found[split] = {each.name: Path(each.path) for each in entries}
        if not found[split]:
            raise DataError(f"{path} has no class folders: expected {path}/CLASS/*{suffixes[0]}")
        for name in found[split]:
            if name not in found["train"]:
                raise DataError(f"{path}: {unknown('class', name, found['train'])}")
    return found


def list_files(folder: Path, suffixes: tuple[str, ...] = SUFFIXES) -> list[str]:
    """The sorted paths of the files in `folder` whose names end in one of `suffixes`.

    Raises:
        DataError: there are none, or the folder cannot be listed.
    """
    # Links are not followed: one that is broken on one host would make its list shorter than the
    # others'. Reading the file fails instead, and names it.
    files = [entry.path for entry in _entries(folder) if entry.name.lower().endswith(suffixes)]
    if not files:
        raise DataError(
            f"{folder} holds no {', '.join(suffixes)} file: put some there, or remove the folder"
        )
    return files


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    """What is in `folder`, sorted by name, without names that begin with a dot."""
    try:
        with os.scandir(folder) as entries:
            visible = [entry for entry in entries if not entry.name.startswith(".")]
    except OSError as error:
        raise DataError(f"{folder} cannot be listed ({error.strerror}): make it readable") from None
    return sorted(visible, key=lambda entry: entry.name)
