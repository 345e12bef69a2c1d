"""Decode images once into memory-mappable arrays (`arignote prepare`), and load them for training.

A prepared directory contains x_train.npy and x_val.npy (uint8, shape (N, size, size, 3)),
y_train.npy and y_val.npy (shape (N,)), and classes.txt, so `npy:` and `numpy.load` can read it too.
An unfinished array has the suffix `.part`. prepare.json records the format version and how many
images have been written, so that the command can continue after an interruption. Directories in the
legacy format 1 are also supported (see `formats.prepared`).
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, cast

import numpy as np

from arignote.base.errors import DataError
from arignote.base.files import flush, read_bytes
from arignote.config.settings import Count
from arignote.config.spec import Options, Spec
from arignote.data.base import ArrayDataset, Split
from arignote.data.decode import BadImageError, Images, decode
from arignote.data.encoded import EncodedSplits
from arignote.data.images import ArrayImages, ImageDataset, ImageFiles
from arignote.data.labels import write_class_names
from arignote.data.npy import NpyOptions, open_arrays
from arignote.data.pixels import Pixels
from arignote.data.prepared_folder import NEXT_PROGRESS, is_prepared, read_mark
from arignote.data.reading import Reading
from arignote.formats import FORMAT, require_known
from arignote.formats import prepared as format_1

_NAMES: dict[Split, str] = {"train": "train", "validation": "val"}
_PROGRESS = "prepare.json"
_BLOCK = 512
"""The number of images between progress updates in prepare.json."""


class PreparedOptions(Options):
    """Options of the `prepared:` dataset, which set the crop size."""

    size: Count = 0
    """The crop size. 0 uses the stored size, but crops 256 to 224, as is usual for ImageNet."""


class Prepared(ImageDataset):
    """An image dataset read from the output of `arignote prepare` (`prepared:DIR`).

    If `size` is smaller than the stored images, they are center-cropped, or randomly cropped in
    training if `augment` includes `crop`. `resized-crop` samples from the whole stored image.
    """

    reads_samples = True
    form = "prepared:DIR[,size=N]"
    options_type = PreparedOptions

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> ArrayDataset:
        folder, options = cls.parse_folder(spec)
        if format_1.is_format_1(folder):
            return _open_format_1(folder, augment=augment, size=options.size)
        record = _read_record(folder) if (folder / _PROGRESS).exists() else {}
        if any(folder.glob("*.part")):
            raise DataError(
                f"the prepared dataset in {folder} is incomplete. Run `arignote prepare` again "
                "with the same arguments to continue where it stopped."
            )
        arrays = NpyOptions(reader=stored_reader(folder))
        dataset = open_arrays(folder, arrays, augment=augment, size=options.size)
        if not options.size and dataset.sample_shape == (3, 256, 256):
            dataset = open_arrays(folder, arrays, augment=augment, size=224)
        if isinstance(dataset, ImageDataset):
            dataset.pixel_levels = tuple(record.get("pixel_levels", ()))
        return dataset


def stored_reader(folder: Path) -> int:
    """Return the version of the dataset reader that was used to prepare `folder`.

    If `folder` has not been prepared yet, return the latest version.
    """
    if not is_prepared(folder):
        return Pixels.reader
    return 2 if (read_mark(folder, _PROGRESS) or {}).get("reader") == 2 else 1


def _open_format_1(folder: Path, *, augment: str, size: int) -> ImageDataset:
    index = format_1.read_index(folder)
    format_1.allow_open_files(folder, index)
    splits: dict[Split, format_1.SplitIndex] = {
        "train": index.train,
        "validation": index.validation,
    }
    images: dict[Split, Any] = {
        name: ArrayImages(cast(Images, format_1.Shards(folder, split, index.size)))
        for name, split in splits.items()
    }
    labels = {
        name: format_1.read_labels(folder, split, len(index.classes))
        for name, split in splits.items()
    }
    size = size or (224 if index.size == 256 else 0)
    dataset = ImageDataset(images, labels, index.classes, augment=augment, size=size)
    # Reuse the stored statistics, which were computed from all training images, not a subset.
    dataset.statistics = index.mean, index.deviation
    dataset.reading = Reading(str(folder), str(folder))
    return dataset


def is_done_in_format_1(source: EncodedSplits, out: Path, size: int) -> bool:
    """Return whether `out` already holds a complete legacy (format 1) copy of `source`.

    Raises:
        DataError: `out` has format 1 data that is corrupted or incomplete, or that differs from
            `source` in image size, classes or image count.
    """
    if not (format_1.is_format_1(out) and is_prepared(out)):
        return False
    stored, index = _open_format_1(out, augment="none", size=0), format_1.read_index(out)
    then = stored.train_size + stored.validation_size + len(index.skipped)
    now = sum(map(len, source.files.values()))
    if (index.size, index.classes, then) != (size, source.classes, now):
        raise DataError(
            f"{out} was prepared from a different SRC or with a different --size. Choose another "
            "output directory, or add --force to overwrite it."
        )
    return True


def prepare(
    source: EncodedSplits,
    out: Path,
    *,
    size: int,
    workers: int,
    skip_bad: bool,
    advance: Callable[[int], object],
) -> list[str]:
    """Decode and resize the images of `source`, and write them as .npy arrays to `out`.

    Continues where an earlier call with the same source and size was interrupted.

    Args:
        workers: the number of decoding threads.
        skip_bad: skip corrupted images, instead of raising an error.
        advance: a progress callback, which receives the number of newly processed images.

    Returns:
        The names of the files that were skipped.

    Raises:
        DataError: an image is corrupted, or `out` is not writable or contains other data.
    """
    try:
        out.mkdir(parents=True, exist_ok=True)
        pixels = source.find_pixels(stored_reader(out))
        progress = _read_progress(out, _digest(source, size), pixels)
        if pixels.reader > 1 or not (out / "classes.txt").exists():
            write_class_names(out, source.classes)
        decoded = partial(decode, size=(size, size), pixels=pixels)
        for split, name in _NAMES.items():
            files, state, path = source.files[split], progress[name], out / f"x_{name}.npy"
            advance(state["done"])
            if path.exists():
                continue
            part, labels = out / f"x_{name}.npy.part", out / f"y_{name}.npy"
            with part.open("r+b" if part.exists() else "w+b") as array:
                _write_header(array, 0, size)
                # Discard anything that an interrupted call wrote after its last progress update.
                kept = state["done"] - len(state["skipped"])
                array.truncate(array.seek(kept * size * size * 3, os.SEEK_CUR))
                while state["done"] < len(files):
                    block = range(state["done"], min(state["done"] + _BLOCK, len(files)))
                    state["skipped"] += _append(array, files, block, decoded, workers, skip_bad)
                    state["done"] = block.stop
                    _write_progress(out, progress)
                    advance(len(block))
                if len(state["skipped"]) == len(files):
                    raise DataError(
                        f"{part}: none of the images can be read (for example, {files.name(0)})"
                    )
                _write_header(array, len(files) - len(state["skipped"]), size)
            np.save(labels, np.delete(source.labels[split], state["skipped"]).astype(np.int32))
            # Flush both files before the rename, because the final name marks the split as done.
            for written in (part, labels):
                flush(written)
            part.replace(path)
    except OSError as error:
        raise DataError(
            f"cannot write to {out} ({error.strerror}). Free up disk space or make the directory "
            "writable, then run the same command again to continue where it stopped."
        ) from None
    return [
        source.files[split].name(index)
        for split, name in _NAMES.items()
        for index in progress[name]["skipped"]
    ]


def _append(
    array: BinaryIO,
    files: ImageFiles,
    block: range,
    decoded: Callable[[bytes, str], Images],
    workers: int,
    skip_bad: bool,
) -> list[int]:
    """Decode the images in `block`, append them to `array`, and return the skipped indices."""

    def decode_one(index: int) -> Images | BadImageError:
        try:
            return decoded(files.read(index), files.name(index))
        except BadImageError as error:
            return error

    skipped = []
    with ThreadPoolExecutor(workers) as pool:
        for index, image in zip(block, pool.map(decode_one, block), strict=True):
            if not isinstance(image, BadImageError):
                array.write(np.ascontiguousarray(image).data)
            elif skip_bad:
                skipped.append(index)
            else:
                pool.shutdown(cancel_futures=True)
                raise DataError(
                    f"{image}. Replace the file, or pass --skip-bad to skip unreadable images."
                )
    # The images must be on disk before the caller records them as done in prepare.json.
    array.flush()
    os.fsync(array.fileno())
    return skipped


def _write_header(array: BinaryIO, images: int, size: int) -> None:
    """Write the header of an .npy file, which has the same length for any number of images."""
    array.seek(0)
    header = {"descr": "|u1", "fortran_order": False, "shape": (images, size, size, 3)}
    np.lib.format.write_array_header_1_0(array, header)


def _read_progress(out: Path, source: str, pixels: Pixels) -> dict[str, Any]:
    """Return the progress recorded in prepare.json, creating the file if `out` is empty."""
    if not (out / _PROGRESS).exists():
        if others := sorted({entry.name for entry in out.iterdir()} - {NEXT_PROGRESS}):
            raise DataError(
                f"{out} already contains other files ({others[0]}). Choose a new or empty "
                "directory."
            )
        splits = {name: {"done": 0, "skipped": []} for name in _NAMES.values()}
        how = {"reader": pixels.reader, "pixel_levels": pixels.levels}
        _write_progress(out, {"format": FORMAT, "source": source, **how, **splits})
    progress = _read_record(out)
    if progress.get("source") != source:
        raise DataError(
            f"{out} was prepared from a different SRC or with a different --size. Choose another "
            "output directory, or delete this one first."
        )
    return progress


def _read_record(folder: Path) -> dict[str, Any]:
    """Read prepare.json and check its format version, which defaults to 2 if it is missing.

    Raises:
        DataError: the file is corrupted.
        UserError: the file has a newer format version.
    """
    path = folder / _PROGRESS
    try:
        record = dict(json.loads(read_bytes(path, most_bytes=2**28)))
    except OSError, ValueError, TypeError, RecursionError:
        raise DataError(
            f"cannot read {path}. Copy the file again, or prepare the dataset in a new directory."
        ) from None
    require_known(record.get("format", 2), folder)
    return record


def _write_progress(out: Path, progress: dict[str, Any]) -> None:
    """Write prepare.json atomically, so that a crash cannot leave a partial file."""
    part = out / NEXT_PROGRESS
    part.write_text(json.dumps(progress))
    flush(part)
    part.replace(out / _PROGRESS)


def _digest(source: EncodedSplits, size: int) -> str:
    """Return a hash of the class names, file names, labels and target image size."""
    digest = hashlib.sha256(ascii((size, source.classes)).encode())
    for split, files in source.files.items():
        names = [files.name(index) for index in range(len(files))]
        digest.update("\0".join(names).encode(errors="surrogateescape"))
        digest.update(np.asarray(source.labels[split], np.int64).tobytes())
    return digest.hexdigest()
