"""Load CIFAR-10 from its original binary files or from NumPy arrays. Pickles are not supported."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from arignote.base.errors import DataError
from arignote.config.spec import Spec
from arignote.data.array_files import ArrayFiles
from arignote.data.base import Split
from arignote.data.decode import Images
from arignote.data.images import ImageDataset
from arignote.data.labels import Labels, LocatedLabels
from arignote.data.reading import Reading

_FOLDER = "cifar-10-batches-bin"
_FILES: dict[Split, tuple[str, ...]] = {
    "train": tuple(f"data_batch_{number}.bin" for number in range(1, 6)),
    "validation": ("test_batch.bin",),
}
_RECORD = 1 + 3 * 32 * 32
_CLASSES = (
    *("airplane", "automobile", "bird", "cat", "deer"),
    *("dog", "frog", "horse", "ship", "truck"),
)


class Cifar10(ImageDataset):
    """The CIFAR-10 dataset (`cifar10:DIR`), with images of shape (3, 32, 32) in ten classes.

    DIR, or DIR/cifar-10-batches-bin, holds data_batch_1.bin to data_batch_5.bin and test_batch.bin.
    Otherwise DIR holds x_train.npy, y_train.npy, x_test.npy and y_test.npy.
    """

    form = "cifar10:DIR"

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> Cifar10:
        folder, _ = cls.parse_folder(spec)
        if (folder / _FOLDER).is_dir():
            folder /= _FOLDER
        has_arrays = (folder / "x_train.npy").is_file() and not any(folder.glob("*_batch*.bin"))
        images, labels = {}, {}
        for split, names in _FILES.items():
            if has_arrays:
                images[split], labels[split] = _map(folder, split)
                continue
            parts = [_read(folder / name) for name in names]
            images[split] = np.concatenate([pixels for pixels, _ in parts])
            labels[split] = np.concatenate([classes for _, classes in parts])
        dataset = cls(images, labels, _CLASSES, augment=augment)
        files = ("x_train.npy", "x_test.npy") if has_arrays else ("data_batch_*", "test_batch.bin")
        dataset.reading = Reading(str(folder / files[0]), str(folder / files[1]))
        return dataset


def _map(folder: Path, split: Split) -> tuple[Images, Labels]:
    """Memory-map a split's .npy files, and return its images (N, 32, 32, 3) and labels."""
    name = "train" if split == "train" else "test"
    images, values = ArrayFiles(folder).read_labeled((f"x_{name}.npy", f"y_{name}.npy"))
    if values.dtype.kind not in "iuf" or (values % 1 != 0).any():
        raise DataError(
            f"{folder}/y_{name}.npy contains {values.dtype} values, but labels must be integers"
        )
    labels = LocatedLabels(values.astype(np.int64), f"{folder}/y_{name}.npy, sample")
    if images.dtype != np.uint8 or images.shape[1:] not in ((32, 32, 3), (3, 32, 32)):
        raise DataError(
            f"{folder}/x_{name}.npy contains {images.dtype} values of shape {images.shape}, but "
            "CIFAR-10 images must be uint8 of shape (N, 32, 32, 3) or (N, 3, 32, 32)"
        )
    labels.check(len(_CLASSES), ". Download the dataset again.")
    return images if images.shape[3] == 3 else images.transpose(0, 2, 3, 1), labels.values


def _read(path: Path) -> tuple[Images, Labels]:
    """Read a CIFAR-10 binary batch file, and return its images (N, 32, 32, 3) and labels."""
    if not path.is_file():
        raise DataError(
            f"{path.parent} does not contain {path.name}. Extract cifar-10-binary.tar.gz into that "
            "directory. Arignote does not load the pickled Python version of CIFAR-10."
        )
    size = path.stat().st_size
    if not size or size % _RECORD:
        raise DataError(
            f"{path} is {size:,} bytes long, but its size should be a multiple of {_RECORD:,}. "
            "Download the file again."
        )
    # Each record is a label byte, followed by the red, green and blue planes.
    records = np.fromfile(path, np.uint8).reshape(-1, _RECORD)
    LocatedLabels(records[:, 0], f"{path}, sample").check(
        len(_CLASSES), ". Download the dataset again."
    )
    return records[:, 1:].reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1), records[:, 0]
