"""The `imagefolder:` dataset, which reads images from one directory per class."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from arignote.base.errors import DataError
from arignote.base.log import logger
from arignote.config.spec import Spec
from arignote.data.decode import BadImageError, decode, read_file
from arignote.data.encoded import EncodedSplits, ImageOptions, image_suffixes
from arignote.data.folders import FolderOptions, Folders
from arignote.data.images import ImageDataset, ImageFiles
from arignote.data.labels import Labels
from arignote.data.pixels import Pixels

_SIGNATURES = (b"\xff\xd8\xff", b"\x89PNG\r\n\x1a\n")
"""The magic bytes of JPEG and PNG files. `reader=1` treats other formats as corrupted."""


class ImageFolderOptions(FolderOptions, ImageOptions):
    """Options of the `imagefolder:` dataset: split directories, decoding and caching."""

    keep: bool = True
    """Keep decoded images in memory if a split fits into 2 GiB."""
    skip_bad: bool = False
    """Decode every file at startup, and skip the corrupted ones."""


class ImageFolder(ImageDataset):
    """An RGB image dataset (`imagefolder:DIR`) with one subdirectory of DIR/train per class."""

    reads_samples = True
    form = "imagefolder:DIR[,size=N][,validation=NAME_OR_SHARE][,keep=false][,skip_bad=true]"
    options_type = ImageFolderOptions

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> ImageDataset:
        folder, options = cls.parse_folder(spec)
        return list_images(folder, options).open(options, keep=options.keep, augment=augment)

    @classmethod
    def check(cls, spec: Spec, *, augment: str) -> str:
        """Validate the options and the class directories, without listing the images."""
        folder, options = cls.parse_folder(spec)
        Folders(image_suffixes(options.reader), options).find_classes(folder)
        return cls.sample_name


def list_images(folder: Path, options: ImageFolderOptions | None = None) -> EncodedSplits:
    """List the labeled images of both splits in `folder`, sorted by class and then by name.

    Raises:
        DataError: a directory is missing, empty, unexpected, or cannot be listed.
    """
    options = options or ImageFolderOptions()
    folders = Folders(image_suffixes(options.reader), options)
    paths, labels, classes, reading = folders.list_labeled(folder)
    if options.skip_bad:
        for split in paths:
            listed = set(paths[split])
            paths[split], labels[split] = _without_bad(paths[split], labels[split], options.reader)
            bad = sorted(listed.difference(paths[split]))
            reading = replace(reading, left_out=(*(reading.left_out or ()), *bad))
    return EncodedSplits({s: ImageFiles(paths[s]) for s in paths}, labels, classes, reading)


def _without_bad(paths: list[str], labels: Labels, reader: int) -> tuple[list[str], Labels]:
    with ThreadPoolExecutor(4) as pool:
        good = np.array(list(pool.map(partial(_is_whole, reader=reader), paths)))
    bad = np.flatnonzero(~good)
    if len(lost := np.setdiff1d(labels[bad], labels[good])):
        raise DataError(
            f"{Path(paths[np.argmax(labels == lost[0])]).parent} contains only unreadable images. "
            "Add valid images, or remove the directory."
        )
    if len(bad):
        named = ", ".join(paths[index] for index in bad[:3]) + (", ..." if len(bad) > 3 else "")
        logger.warning("skip_bad skipped %d of %d images: %s", len(bad), len(paths), named)
    return [paths[index] for index in np.flatnonzero(good)], labels[good]


def _is_whole(path: str, reader: int) -> bool:
    # Let I/O errors propagate. If they counted as bad images, a failing disk could leave the
    # workers with different datasets.
    content = read_file(path)
    try:
        decode(content, path, None, pixels=Pixels(reader))
    except BadImageError:
        return False
    return reader > 1 or content.startswith(_SIGNATURES)
