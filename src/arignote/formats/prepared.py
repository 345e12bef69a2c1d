"""Read datasets that `arignote prepare` wrote in the legacy format 1, without converting them.

index.json                 the size of the images, classes, mean, deviation, and all files
train-00000.bin ...        images, uint8 of shape (N, size, size, 3), without a header
train-labels.npy           int32 indices into the classes, shape (N,)
validation-00000.bin ...   the same for validation
validation-labels.npy
"""

from __future__ import annotations

import resource
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
import numpy.typing as npt
from pydantic import BaseModel, Field, ValidationError

from arignote.base.errors import DataError
from arignote.base.files import read_bytes

INDEX, PROGRESS = "index.json", "progress.json"
_CHANNELS = 3
_OTHER_FILES = 512
"""How many files a process may need to keep open besides the shards."""
_MEND = "Copy the dataset again, or prepare it again in a new directory."

_Finite = Annotated[float, Field(allow_inf_nan=False)]
_Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]


class File(BaseModel):
    """An index.json entry for a label file or an image shard, with its checksum and image count."""

    file: Annotated[str, Field(pattern=r"^\w[\w.-]*$")]
    images: Annotated[int, Field(ge=0)] = 0
    sha256: str


class SplitIndex(BaseModel):
    """The image shards, in sample order, and the label file of one dataset split."""

    shards: tuple[File, ...]
    labels: File


class Index(BaseModel):
    """The schema of index.json, which describes a prepared dataset in the legacy format 1."""

    format: Literal["arignote-shards"]
    version: Literal[1]
    size: Annotated[int, Field(ge=1)]
    classes: Annotated[tuple[str, ...], Field(min_length=1)]
    mean: tuple[_Finite, _Finite, _Finite]
    """The mean of each channel over all training pixels, from 0 to 255."""
    deviation: tuple[_Positive, _Positive, _Positive]
    train: SplitIndex
    validation: SplitIndex
    skipped: tuple[str, ...]


def is_format_1(folder: Path) -> bool:
    """Return whether `folder` has a complete or partial prepared dataset in legacy format 1."""
    has_index = any((folder / name).exists() for name in (INDEX, PROGRESS))
    return has_index and not (folder / "x_train.npy").exists()


def read_index(folder: Path) -> Index:
    """Read and validate the index.json file of a prepared dataset.

    Raises:
        DataError: the index is missing or corrupted.
    """
    path = folder / INDEX
    if not path.exists():
        raise DataError(
            f"{folder} is incomplete, because an earlier version of Arignote was interrupted "
            "while preparing it. Prepare the dataset again in a new directory."
        )
    try:
        return Index.model_validate_json(read_bytes(path, most_bytes=2**28))
    except OSError as error:
        raise DataError(f"cannot read {path} ({error.strerror}). {_MEND}") from None
    except ValidationError as error:
        finding = error.errors()[0]
        where = "".join(f"{part}: " for part in finding["loc"])
        raise DataError(f"{path} is corrupted ({where}{finding['msg']}). {_MEND}") from None


class Shards:
    """The memory-mapped image shards of a dataset split, indexable like one array.

    The array has the shape (N, size, size, 3).
    """

    ndim = 4

    def __init__(self, folder: Path, split: SplitIndex, size: int) -> None:
        """Memory-map the shard files without reading any images.

        Raises:
            DataError: there are no images, or a file is missing or has the wrong size.
        """
        shards, image = [s for s in split.shards if s.images], (size, size, _CHANNELS)
        if not shards:
            raise DataError(f"{folder / INDEX} lists a split that has no images. {_MEND}")
        self._arrays = [_map(folder / shard.file, (shard.images, *image)) for shard in shards]
        self._starts = np.cumsum([0, *map(len, self._arrays)])
        self.shape = (int(self._starts[-1]), *image)

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, index: Any) -> npt.NDArray[np.uint8]:
        """Return one image without copying it, or a copy of the images at an array of indices."""
        if np.ndim(index):
            return np.array([self[one] for one in index], np.uint8).reshape(-1, *self.shape[1:])
        shard = int(np.searchsorted(self._starts, index, side="right")) - 1
        image: npt.NDArray[np.uint8] = self._arrays[shard][index - self._starts[shard]]
        return image


def _map(path: Path, shape: tuple[int, int, int, int]) -> npt.NDArray[np.uint8]:
    expected = shape[0] * shape[1] * shape[2] * shape[3]
    try:
        if (size := path.stat().st_size) != expected:
            raise DataError(
                f"{path} has {size:,} bytes instead of the expected {expected:,}. {_MEND}"
            )
        return np.asarray(np.memmap(path, np.uint8, "r", shape=shape))
    except OSError as error:
        raise DataError(f"cannot read {path} ({error.strerror}). {_MEND}") from None


def allow_open_files(folder: Path, index: Index) -> None:
    """Raise the process's open-file limit, if necessary, so that all shards can be memory-mapped.

    Raises:
        DataError: the system's limit is too low.
    """
    shards = len(index.train.shards) + len(index.validation.shards)
    needed, (soft, hard) = shards + _OTHER_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return
    if hard != resource.RLIM_INFINITY and hard < needed:
        raise DataError(
            f"{folder} has {shards} shards, which must all be open at once, but each process is "
            f"limited to {hard} open files. Raise the limit to {needed} by running `ulimit -Hn` as "
            "root."
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))


def read_labels(folder: Path, split: SplitIndex, classes: int) -> npt.NDArray[np.int32]:
    """Read the labels of a split, shape (N,).

    Raises:
        DataError: the file is missing or corrupted, or does not match index.json.
    """
    path, count = folder / split.labels.file, sum(shard.images for shard in split.shards)
    if not path.is_file():
        raise DataError(f"{path} is missing. {_MEND}")
    try:
        labels = np.array(np.lib.format.open_memmap(path, mode="r"))
    except (OSError, ValueError, EOFError) as error:
        reason = str(error).partition("\n")[0]
        raise DataError(f"{path} is corrupted ({reason}). {_MEND}") from None
    fits = labels.dtype == np.int32 and labels.shape == (count,)
    if not (fits and ((labels >= 0) & (labels < classes)).all()):
        raise DataError(
            f"{path} does not contain the expected {count:,} int32 labels in the range 0 to "
            f"{classes - 1}. {_MEND}"
        )
    return labels
