"""Verify, summarize and delete the dataset directories that `arignote prepare` creates."""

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
"""The name of the checksum file, which uses the format of `sha256sum`."""
NEXT_PROGRESS = ".prepare.json"
"""The temporary file that replaces prepare.json. If `arignote prepare` dies during its first write,
this is the only file in the directory, and the directory counts as empty."""
_FILES = ("x_train.npy", "y_train.npy", "x_val.npy", "y_val.npy", "classes.txt")
_MARKS = {"prepare.json": "source", "index.json": "train", "progress.json": "source"}
"""The JSON files that identify a prepared directory, each with a key that it must contain."""
_OURS = re.compile(
    rf"\.?({CHECKSUMS}|(prepare|index|progress)\.json|classes\.txt|[xy]_(train|val)\.npy"
    r"|(train|validation)-(\d{5,}\.bin|labels\.npy))(\.part)?"
)


def read_mark(folder: Path, name: str) -> dict[str, Any] | None:
    """Read the JSON metadata file `name` from a prepared dataset directory.

    Return None if the file is missing or was not written by `arignote prepare`.
    """
    try:
        found = json.loads(read_bytes(folder / name, most_bytes=2**28))
    except OSError, ValueError, RecursionError:
        return None
    return found if isinstance(found, dict) and _MARKS[name] in found else None


def is_prepared(folder: Path) -> bool:
    """Return whether `folder` contains complete or partial output of `arignote prepare`."""
    return any(read_mark(folder, name) for name in _MARKS)


def remove_prepared(folder: Path) -> None:
    """Delete the files that `arignote prepare` wrote to `folder`.

    Raises:
        DataError: the directory also contains other files. Nothing is deleted in that case.
    """
    if not folder.is_dir():
        return
    paths = sorted(folder.iterdir())
    ours = is_prepared(folder) or paths == [folder / NEXT_PROGRESS]
    if others := [path.name for path in paths if not (ours and _OURS.fullmatch(path.name))]:
        raise DataError(
            f"{folder} already contains other files ({others[0]}). Choose a new or empty directory."
        )
    # Delete the metadata files last, so that an interrupted deletion can be retried.
    for path in sorted(paths, key=lambda path: path.name in _MARKS):
        path.unlink()


def write_checksums(folder: Path) -> None:
    """Write SHA256SUMS for a prepared dataset, unless checksums were already recorded.

    Existing checksums are kept because they may reveal corruption.
    """
    if not (folder / CHECKSUMS).exists() and read_mark(folder, "index.json") is None:
        part = folder / f".{CHECKSUMS}"
        part.write_text("".join(f"{file_sha256(folder / name)}  {name}\n" for name in _FILES))
        flush(part)
        part.replace(folder / CHECKSUMS)


def read_checksums(folder: Path) -> dict[str, str]:
    """Return the recorded SHA-256 checksum of each file in a prepared dataset.

    Raises:
        DataError: the checksums are missing or corrupted.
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
    except OSError, LookupError, TypeError, ValueError:
        raise DataError(
            f"the checksums in {folder} are corrupted. Copy them again, or rebuild the dataset "
            "with `arignote prepare --force`."
        ) from None


def damages(folder: Path, checksums: dict[str, str]) -> Iterator[str]:
    """Yield an error message for each file that is missing or does not match its checksum."""
    for name, checksum in checksums.items():
        if not (folder / name).is_file():
            yield f"{folder / name} is missing"
        elif file_sha256(folder / name) != checksum:
            yield (
                f"{folder / name} is corrupted: its SHA-256 checksum does not match the recorded "
                "value"
            )


def exact_statistics(images: Iterable[Images]) -> tuple[list[float], list[float]]:
    """Compute the per-channel mean and standard deviation over all pixels of RGB `images`."""
    counts, values = np.zeros((3, 256), np.int64), np.arange(256.0)
    for image in images:
        counts += [np.bincount(image[..., channel].ravel(), minlength=256) for channel in range(3)]
    shares = counts / counts.sum(1, keepdims=True)
    mean = shares @ values
    return mean.tolist(), np.sqrt((shares * (values - mean[:, None]) ** 2).sum(1)).tolist()
