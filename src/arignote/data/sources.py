"""List the input images for `arignote prepare` from directories, tar files or ImageNet archives."""

from __future__ import annotations

import hashlib
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, cast

import numpy as np

from arignote.base.errors import DataError, UserError, unknown
from arignote.data.base import Split
from arignote.data.documents import read_document
from arignote.data.encoded import EncodedSplits, image_suffixes
from arignote.data.folders import (
    FIRST_VALIDATION_NAMES,
    Folders,
    is_litter,
    pick_split,
    refuse_split_as_class,
    split_in,
)
from arignote.data.imagefolder import ImageFolderOptions, list_images
from arignote.data.images import ImageFiles
from arignote.data.reading import Reading
from arignote.data.tars import Member, TarImages, list_members

_TRAIN, _VALIDATION = "ILSVRC2012_img_train.tar", "ILSVRC2012_img_val.tar"
_NO_OTHER = ("", "train")
_LABELS = "val_labels.txt"
_OR_NAMES = "If the images are named CLASS_*.jpg, add --class-from-name instead."


def open_source(
    path: Path, *, val_share: float | None = None, class_from_name: bool = True, reader: int = 2
) -> EncodedSplits:
    """List the labeled images in a directory or an uncompressed tar.

    Args:
        val_share: the approximate fraction of images to hold out for validation. If None, `path`
            must contain train/CLASS/* and val/CLASS/*, or the ImageNet archives.
        class_from_name: with `val_share`, take each image's class from its file name, up to the
            first underscore, instead of from its directory.

    Raises:
        DataError: the source is missing or corrupted, or has none of these layouts.
    """
    if not path.exists():
        raise DataError(
            f"{path} does not exist. Pass a directory of images or a tar archive of such a "
            "directory."
        )
    options = ImageFolderOptions(reader=reader, validation=f"{val_share:f}" if val_share else "")
    folders = Folders(image_suffixes(reader), options)
    if val_share is not None and class_from_name:
        if not path.is_dir():
            members = {member.name: member for member in _images_in(str(path), reader)}
            return _by_names(path, members, val_share, TarImages)
        files = {name: name for name in folders.samples(path, [])}
        return _by_names(path, files, val_share, ImageFiles)
    if val_share is not None:
        if not path.is_dir():
            raise UserError(
                f"--val-share requires class directories, so extract {path} first. {_OR_NAMES}"
            )
        source, train = list_images(path, options), folders.find_splits(path)["train"]
        if reader > 1 and train == folders.unwrapped(path, is_split=False):
            advice = f"move all class directories into {train / 'train'}."
            refuse_split_as_class(train, source.classes, advice)
        return source
    if not path.is_dir():
        return _tar_of_folders(path, reader)
    if (path / _TRAIN).is_file():
        return _imagenet(path, reader)
    names = folders.subfolders(folders.unwrapped(path, is_split=False))
    if not pick_split(names, "train", path):
        raise DataError(
            f"{path} contains neither a train directory nor {_TRAIN} (expected "
            f"{path}/train/CLASS/*.jpg). If the layout is {path}/CLASS/*.jpg, add --val-share 0.1 "
            f"to create a validation split. {_OR_NAMES}"
        )
    if not pick_split(names, "validation", path):
        raise DataError(
            f"{path} has no val or test directory. Create one, or add --val-share 0.1 to hold out "
            "part of the training set."
        )
    return list_images(path, options)


def _images_in(archive: str | Member, reader: int, suffixes: tuple[str, ...] = ()) -> list[Member]:
    """List the images in a tar archive, sorted by name. For duplicate names, keep the last file."""
    members = {PurePosixPath(member.name).parts: member for member in list_members(archive)}
    hidden = is_litter if reader > 1 else lambda name: name.startswith(".")
    suffixes = suffixes or image_suffixes(reader)
    return [
        member
        for parts, member in sorted(members.items())
        if member.name.lower().endswith(suffixes) and not any(map(hidden, parts))
    ]


def _labeled[File: (str, Member)](
    path: Path,
    samples: Mapping[Split, Sequence[tuple[File, str]]],
    kind: Callable[[Sequence[File]], ImageFiles],
    classes: Sequence[str] = (),
) -> EncodedSplits:
    """Build labeled splits from (file, class name) pairs, assigning an index to each class."""
    names = classes or sorted({name for _, name in samples["train"]})
    numbers = {name: number for number, name in enumerate(names)}
    source = EncodedSplits({}, {}, tuple(names))
    for split, pairs in samples.items():
        if not pairs:
            raise DataError(
                f"{path} contains no {split} images (expected train/CLASS/*.jpg and "
                "val/CLASS/*.jpg). " + _OR_NAMES
            )
        for file, name in pairs:
            if name not in numbers:
                raise DataError(f"{file}: {unknown('class', name, names)}")
        source.files[split] = kind([file for file, _ in pairs])
        source.labels[split] = np.array([numbers[name] for _, name in pairs])
    return source


def _tar_of_folders(path: Path, reader: int) -> EncodedSplits:
    """List the images of a tar archive with the layout `SPLIT/CLASS/NAME`, at any depth."""
    members = _images_in(str(path), reader)
    parts = [PurePosixPath(member.name).parts[:-1] for member in members]
    # Find the shallowest level that has both a training directory and another split's directory.
    depths = (i for one in parts for i, name in enumerate(one[:-1]) if split_in(name) == "train")
    others = {i for one in parts for i, name in enumerate(one) if split_in(name) not in _NO_OTHER}
    depth = min(others.intersection(depths), default=0)
    found: dict[str, list[tuple[Member, str]]] = {}
    for member, folders in zip(members, parts, strict=True):
        split, name, *_ = (*(folders[depth:] if reader > 1 else folders[-2:]), "", "")
        if name:
            name = unicodedata.normalize("NFC", name) if reader > 1 else name
            found.setdefault(split, []).append((member, name))
    if reader > 1:
        train, validation = pick_split(found, "train", path), pick_split(found, "validation", path)
    else:
        train, validation = "train", next((n for n in FIRST_VALIDATION_NAMES if n in found), "")
    samples = {"train": found.get(train, []), "validation": found.get(validation, [])}
    source = _labeled(path, cast(dict[Split, Any], samples), TarImages)
    source.reading = Reading(f"{path}: {train}", validation)
    return source


def _imagenet(folder: Path, reader: int) -> EncodedSplits:
    """List the images in the original ImageNet archives, which nest one training tar per class."""
    for name in (_VALIDATION, _LABELS):
        if not (folder / name).is_file():
            raise DataError(
                f"{folder} contains {_TRAIN}, but {name} is missing. See docs/prepare.md for the "
                "expected layout."
            )
    labels: dict[str, str] = {}
    for number, line in enumerate(read_document(folder / _LABELS).splitlines(), 1):
        match line.split():
            case [name, label] if labels.setdefault(name, label) == label:
                pass
            case [_, *_]:
                raise DataError(
                    f"{folder / _LABELS}, line {number}: expected FILENAME CLASS with exactly one "
                    f"class per file, but got {line!r}"
                )
    validation = []
    for member in _images_in(str(folder / _VALIDATION), reader):
        if (name := PurePosixPath(member.name).name) not in labels:
            raise DataError(
                f"{folder / _LABELS} has no entry for {name}. Add the line '{name} CLASS'."
            )
        validation.append((member, labels[name]))
    train = [
        (member, PurePosixPath(inner.name).stem)
        for inner in _images_in(str(folder / _TRAIN), reader, (".tar",))
        for member in _images_in(inner, reader)
    ]
    return _labeled(folder, {"train": train, "validation": validation}, TarImages)


def _by_names[File: (str, Member)](
    path: Path,
    files: Mapping[str, File],
    val_share: float,
    kind: Callable[[Sequence[File]], ImageFiles],
) -> EncodedSplits:
    """Label images named `CLASS_*` by their prefix, and assign splits by hashing the file name.

    Adding images therefore never moves an existing image to the other split.
    """
    if not files:
        raise DataError(
            f"{path} contains no images (.jpg, .png or similar). Pass a directory or a tar archive "
            "of images."
        )
    samples: dict[Split, list[tuple[File, str]]] = {"train": [], "validation": []}
    for whole_name, file in files.items():
        name = PurePosixPath(whole_name).name
        label, underscore, _ = name.partition("_")
        if not label or not underscore:
            raise DataError(
                "--class-from-name expects file names that start with the class and an underscore, "
                f"but got {file}. Rename the file, or put the images in one directory per class."
            )
        digest = hashlib.sha256(name.encode(errors="surrogateescape")).digest()
        is_validation = int.from_bytes(digest[:8], "big") / 2**64 < val_share
        samples["validation" if is_validation else "train"].append((file, label))
    if not all(samples.values()):
        empty, advice = ("training", "lower") if samples["validation"] else ("validation", "higher")
        raise DataError(
            f"--val-share {val_share:g} leaves none of the {len(files):,} images for {empty}. Use "
            f"a {advice} value."
        )
    classes = sorted({label for pairs in samples.values() for _, label in pairs})
    return _labeled(path, samples, kind, classes)
