"""Labeled NumPy arrays: images, or numbers of any shape."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from arignote.config.spec import Spec
from arignote.data.base import ArrayDataset, Arrays, Split, refuse_augmentation
from arignote.data.images import ImageDataset
from arignote.data.labels import LabelOptions, Labels, LocatedLabels, check_labels, read_class_names
from arignote.data.sharding import Indices
from arignote.errors import DataError


class Npy(ArrayDataset):
    """`npy:DIR`: x_train.npy, y_train.npy, x_test.npy, y_test.npy (or x_val.npy, y_val.npy).

    uint8 of shape (N, H, W) or (N, H, W, C), C 1 or 3, are images; floats of shape (N, ...) are
    used as they are, in float32. Labels are whole numbers; DIR/classes.txt may name them.
    """

    form = "npy:DIR[,num_classes=N]"
    options_type = LabelOptions

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> ArrayDataset:
        folder, options = cls.parse_folder(spec)
        return open_arrays(folder, options.num_classes, augment=augment)


class Numbers(ArrayDataset):
    """Arrays of numbers, neither normalized nor augmented, with one label a sample."""

    sample_name = "samples"

    def __init__(
        self,
        numbers: Mapping[Split, npt.NDArray[Any]],
        labels: Mapping[Split, Labels],
        classes: tuple[str, ...],
    ) -> None:
        """Numbers (N, *sample_shape) and labels (N,) of each split."""
        self._numbers, self._labels, self.classes = numbers, labels, classes
        self.sample_shape = numbers["train"].shape[1:]
        self.train_size, self.validation_size = len(labels["train"]), len(labels["validation"])

    def load(
        self, split: Split, indices: Indices, out: Arrays, *, seed: int = 0, epoch: int = 0
    ) -> None:
        out.inputs[:] = self._numbers[split][indices]
        out.targets[:] = self._labels[split][indices]


def open_arrays(
    folder: Path, num_classes: int | None, *, augment: str, size: int = 0
) -> ImageDataset | Numbers:
    """The data set in the arrays of `folder`; `size`: see `ImageDataset`.

    Raises:
        UserError: numbers are to be augmented, or `size` is larger than the images.
        DataError: a file is missing or no array, or they do not fit together.
    """
    # Some data sets have both val and test, and then test often has no labels.
    validation = "val" if (folder / "x_val.npy").is_file() else "test"
    arrays: dict[Split, npt.NDArray[Any]] = {}
    located: dict[Split, LocatedLabels] = {}
    files: dict[Split, str] = {"train": "train", "validation": validation}
    for split, name in files.items():
        arrays[split], located[split] = read_labeled(folder, name)
    is_image = _check_samples(folder, arrays["train"], arrays["validation"])
    names = read_class_names(folder)
    checked, classes = check_labels(located, num_classes, names, "classes.txt")
    if is_image:
        return ImageDataset(arrays, checked, classes, augment=augment, size=size)
    refuse_augmentation(augment, "npy")
    return Numbers(arrays, checked, classes)


def read_labeled(folder: Path, name: str) -> tuple[npt.NDArray[Any], LocatedLabels]:
    """Map the samples in x_NAME.npy, and read their labels from y_NAME.npy.

    Raises:
        DataError: a file is missing or no array, or the two do not fit together.
    """
    path = folder / f"y_{name}.npy"
    samples, labels = _map(folder / f"x_{name}.npy"), _map(path)
    if labels.dtype.kind not in "iu" or labels.size != len(labels):
        raise DataError(
            f"{path} holds {labels.dtype} of shape {labels.shape}, expected whole numbers of "
            "shape (N,) or (N, 1)"
        )
    if len(samples) != len(labels):
        raise DataError(
            f"{folder}/x_{name}.npy holds {len(samples)} samples, {path.name} {len(labels)} "
            "labels: their numbers must be equal"
        )
    return samples, LocatedLabels(np.array(labels).reshape(-1), f"{path}, sample")


def _map(path: Path) -> npt.NDArray[Any]:
    """Map the array of an .npy file; scalars and empty arrays are refused."""
    if not path.is_file():
        raise DataError(
            f"{path.parent} has no {path.name}: expected x_train.npy, y_train.npy, x_test.npy (or "
            "x_val.npy), y_test.npy (or y_val.npy)"
        )
    try:
        # Not np.load, which also opens archives; this never loads pickles. As a plain array,
        # because each slice of an np.memmap runs Python code.
        array = np.asarray(np.lib.format.open_memmap(path, mode="r"))
    except (OSError, ValueError, EOFError) as error:
        reason = str(error).partition("\n")[0]
        raise DataError(
            f"{path} is no plain, whole .npy array ({reason}): save it again with numpy.save"
        ) from None
    if not array.size or not array.ndim:
        raise DataError(f"{path} has the shape {array.shape}: at least one sample is needed")
    return array


def _check_samples(folder: Path, train: npt.NDArray[Any], validation: npt.NDArray[Any]) -> bool:
    """Whether both are images; else both must be floats, and their samples of one shape."""
    shape = train.shape[1:]
    is_image = train.dtype == np.uint8 and (len(shape) == 2 or shape[2:] in ((1,), (3,)))
    if not is_image and not (train.dtype.kind == "f" and shape):
        raise DataError(
            f"{folder}/x_train.npy holds {train.dtype} of shape {train.shape}, expected images "
            "(uint8 of shape (N, H, W) or (N, H, W, C) with C 1 or 3) or floats of shape (N, ...): "
            "convert it"
        )
    alike = validation.dtype == np.uint8 if is_image else validation.dtype.kind == "f"
    if validation.shape[1:] != shape or not alike:
        raise DataError(
            f"{folder}: training samples are {train.dtype} of shape {shape}, those for validation "
            f"{validation.dtype} of shape {validation.shape[1:]}: both must be alike"
        )
    return is_image
