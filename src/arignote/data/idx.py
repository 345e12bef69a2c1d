"""Read datasets in the IDX file format, such as MNIST, Fashion-MNIST, KMNIST and EMNIST."""

from __future__ import annotations

import gzip
import math
import zlib
from pathlib import Path

import numpy as np
import numpy.typing as npt

from arignote.base.errors import DataError
from arignote.config.spec import Spec
from arignote.data.base import Split
from arignote.data.images import ImageDataset
from arignote.data.labels import LabelOptions, LocatedLabels, check_labels
from arignote.data.reading import Reading

_PREFIXES: dict[Split, str] = {"train": "train", "validation": "t10k"}
_UINT8 = 0x08


class Idx(ImageDataset):
    """An MNIST-style dataset (`idx:DIR`), read from optionally gzipped train-* and t10k-* files."""

    form = "idx:DIR[,num_classes=N]"
    options_type = LabelOptions

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> Idx:
        folder, options = cls.parse_folder(spec)
        images, located = {}, {}
        for split, prefix in _PREFIXES.items():
            images_path = _find(folder, f"{prefix}-images-idx3-ubyte")
            labels_path = _find(folder, f"{prefix}-labels-idx1-ubyte")
            images[split] = _read(images_path, 3)[..., None]
            located[split] = LocatedLabels(_read(labels_path, 1), f"{labels_path}, sample")
            samples, labels = len(images[split]), len(located[split].values)
            if samples != labels:
                raise DataError(
                    f"{images_path} contains {samples} images, but {labels_path.name} contains "
                    f"{labels} labels. There must be one label per image."
                )
        dataset = cls(images, *check_labels(located, options.num_classes), augment=augment)
        dataset.reading = Reading(f"{folder}/train-*", f"{folder}/t10k-*")
        return dataset


def _find(folder: Path, name: str) -> Path:
    for candidate in (folder / name, folder / f"{name}.gz"):
        if candidate.is_file():
            return candidate
    raise DataError(
        f"{folder} contains neither {name} nor {name}.gz, but idx:DIR requires one of them"
    )


def _read(path: Path, axes: int) -> npt.NDArray[np.uint8]:
    """Read an IDX file of unsigned bytes into an array with `axes` dimensions.

    The file starts with two zero bytes, a type byte and the number of axes. The length of each axis
    follows as a 32-bit big-endian integer, and then the values.
    """
    try:
        content = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"cannot read {path} ({error}). Download the file again.") from None
    magic, header = bytes((0, 0, _UINT8, axes)), 4 + 4 * axes
    if content[:4] != magic:
        raise DataError(
            f"{path} starts with {content[:4].hex() or 'no data'} instead of {magic.hex()}, the "
            f"magic number of a {axes}-dimensional IDX file of bytes. Download the original file."
        )
    lengths = [int.from_bytes(content[at : at + 4], "big") for at in range(4, header, 4)]
    expected = header + math.prod(lengths)
    if len(content) != expected or expected == header:
        raise DataError(
            f"{path} is truncated, corrupted or has no samples: its header specifies {expected:,} "
            f"bytes, and the file has {len(content):,}. Download the file again."
        )
    return np.frombuffer(content, np.uint8, offset=header).reshape(lengths)
