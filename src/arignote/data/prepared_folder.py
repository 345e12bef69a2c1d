"""Checksums, statistics and removal of a folder that `arignote prepare` wrote, in any release."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from arignote.base.errors import DataError
from arignote.base.files import file_sha256, flush, read_bytes, read_text
from arignote.data.decode import Images

CHECKSUMS = "SHA256SUMS"
"""In the format of sha256sum."""
_FILES = ("x_train.npy", "y_train.npy", "x_val.npy", "y_val.npy", "classes.txt")
_MARKS = {"prepare.json": "source", "index.json": "train", "progress.json": "source"}
"""Files that show that a folder is ours, each with a key that it has."""
_OURS = re.compile(
    rf"\.?({CHECKSUMS}|(prepare|index|progress)\.json|classes\.txt|[xy]_(train|val)\.npy"
    r"|(train|validation)-(\d{5,}\.bin|labels\.npy))(\.part)?"
)


def read_mark(folder: Path, name: str) -> dict[str, Any] | None:
    """The JSON file `name` of a folder, if it is there and `prepare` wrote it."""
    try:
        found = json.loads(read_bytes(folder / name, most_bytes=2**28))
    except (OSError, ValueError, RecursionError):
        return None
    return found if isinstance(found, dict) and _MARKS[name] in found else None


def is_prepared(folder: Path) -> bool:
    """Whether `prepare` has begun to write into this folder."""
    return any(read_mark(folder, name) for name in _MARKS)


def remove_prepared(folder: Path) -> None:
    """Remove the files that `prepare` wrote, and no others.

    Raises:
        DataError: the folder holds other files too; then nothing is removed.
    """
    if not folder.is_dir():
        return
    paths, ours = sorted(folder.iterdir()), is_prepared(folder)
    if others := [path.name for path in paths if not (ours and _OURS.fullmatch(path.name))]:
        raise DataError(
            f"{folder} already contains other files ({others[0]}). Choose a new or empty directory."
        )
    # The marks go last, so that the same command can go on after an interruption.
    for path in sorted(paths, key=lambda path: path.name in _MARKS):
        path.unlink()


def write_checksums(folder: Path) -> None:
    """Record the checksums of a complete folder, unless it has them: they may show a damage."""
    if not (folder / CHECKSUMS).exists() and read_mark(folder, "index.json") is None:
        part = folder / f".{CHECKSUMS}"
        part.write_text("".join(f"{file_sha256(folder / name)}  {name}\n" for name in _FILES))
        flush(part)
        part.replace(folder / CHECKSUMS)


def read_checksums(folder: Path) -> dict[str, str]:
    """The recorded SHA-256 of each file.

    Raises:
        DataError: none were recorded, or the record is damaged.
    """
    index = read_mark(folder, "index.json")
    try:
        if index is not None:
            splits = index["train"], index["validation"]
            files = [file for split in splits for file in (*split["shards"], split["labels"])]
            return {Path(file["file"]).name: file["sha256"] for file in files}
        recorded = dict(line.split()[::-1] for line in read_text(folder / CHECKSUMS).splitlines())
        return {name: recorded[name] for name in _FILES}
    except FileNotFoundError:
        raise DataError(
            f"{folder} has no checksums. If it was created by `arignote prepare`, run the same "
            "command again to add them."
        ) from None
    except (OSError, LookupError, TypeError, ValueError):
        raise DataError(
            f"the checksums in {folder} are corrupted. Copy them again, or rebuild the dataset "
            "with `arignote prepare --force`."
        ) from None


def damages(folder: Path, checksums: dict[str, str]) -> Iterator[str]:
    """A line for each file that does not have its checksum."""
    for name, checksum in checksums.items():
        if not (folder / name).is_file():
            yield f"{folder / name} is missing"
        elif file_sha256(folder / name) != checksum:
            yield (
                f"{folder / name} is corrupted: its SHA-256 checksum does not match the recorded "
                "value"
            )


def exact_statistics(images: Iterable[Images]) -> tuple[list[float], list[float]]:
    """Mean and standard deviation of each channel over all pixels of images (H, W, 3)."""
    counts, values = np.zeros((3, 256), np.int64), np.arange(256.0)
    for image in images:
        counts += [np.bincount(image[..., channel].ravel(), minlength=256) for channel in range(3)]
    shares = counts / counts.sum(1, keepdims=True)
    mean = shares @ values
    return mean.tolist(), np.sqrt((shares * (values - mean[:, None]) ** 2).sum(1)).tolist()
