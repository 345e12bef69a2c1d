"""The `npy:` dataset, which reads labeled images or numeric features from NumPy arrays."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from arignote.base.errors import DataError
from arignote.base.log import ONCE, logger
from arignote.config.spec import Spec
from arignote.data.array_files import ArrayFiles
from arignote.data.base import ArrayDataset, Arrays, Split, refuse_augmentation
from arignote.data.images import ImageDataset
from arignote.data.label_values import ValueOptions, Values, number_labels
from arignote.data.labels import Labels, read_class_names
from arignote.data.reading import Reading
from arignote.data.sharding import Indices

_SPLITS: tuple[Split, ...] = ("train", "validation")
_SEARCHED_BYTES = 1 << 28
"""Arrays above this size are checked for NaN batch by batch instead of when they are opened."""
_LEAST_SIDE = 5
"""The minimum height and width for an array to be detected as channels-last images."""


class NpyOptions(ValueOptions):
    """Options of the `npy:` dataset, such as the channel order and the handling of NaN."""

    channels: Literal["auto", "first", "last", "stored"] = "auto"
    """The channel axis of 4D arrays. `auto` picks the axis of length 1 or 3. `stored`, the default
    for user-defined models, does the same for images but leaves float arrays unchanged.
    """
    allow_nan: bool = False
    """Pass NaN and infinity to the model instead of raising an error."""


class Npy(ArrayDataset):
    """A dataset of x_train, y_train, x_test and y_test arrays in .npy or .npz files (`npy:PATH`).

    Image-shaped arrays of integers from 0 to 255 are treated as images. Other arrays are only
    converted to float32. An optional classes.txt file provides the class names.
    """

    form = "npy:PATH[,num_classes=N][,channels=first|last]"
    options_type = NpyOptions

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> ArrayDataset:
        (path,), options = cls.parse(spec)
        return open_arrays(Path(path), options, augment=augment)


class Numbers(ArrayDataset):
    """A dataset of labeled numeric arrays, without normalization or augmentation."""

    sample_name = "samples"

    def __init__(
        self,
        numbers: Mapping[Split, npt.NDArray[Any]],
        labels: Mapping[Split, Labels],
        classes: tuple[str, ...],
        files: Mapping[Split, Path] | None = None,
    ) -> None:
        """Create the dataset from each split's inputs (N, *sample_shape) and labels (N,).

        Args:
            files: if given, non-finite inputs raise an error that names the split's file.
        """
        self._numbers, self._labels, self.classes, self._files = numbers, labels, classes, files
        self.sample_shape = numbers["train"].shape[1:]
        self.train_size, self.validation_size = len(labels["train"]), len(labels["validation"])
        for split, array in numbers.items():
            if files and array.dtype.kind == "f" and array.nbytes <= _SEARCHED_BYTES:
                for indices in np.array_split(np.arange(len(array)), 1 + (array.nbytes >> 22)):
                    self.load(split, indices, self.new_arrays(len(indices)))

    def load(
        self, split: Split, indices: Indices, out: Arrays, *, seed: int = 0, epoch: int = 0
    ) -> None:
        with np.errstate(over="ignore"):
            out.inputs[:] = self._numbers[split][indices]
        out.targets[:] = self._labels[split][indices]
        if self._files and not (finite := np.isfinite(out.inputs)).all():
            row, *within = np.argwhere(~finite)[0].tolist()
            raise DataError(
                f"{self._files[split]}, sample {indices[row]}: the value "
                f"{self._numbers[split][(indices[row], *within)]} at index {within} is not a "
                "finite float32. Replace it (for example with numpy.nan_to_num), or add "
                "allow_nan=true if the model can handle such values."
            )


def open_arrays(
    path: Path, options: NpyOptions, *, augment: str, size: int = 0
) -> ImageDataset | Numbers:
    """Open a directory of .npy files or an .npz archive as an image dataset or a numeric dataset.

    Raises:
        UserError: non-image data would be augmented, or the crop `size` exceeds the image size.
        DataError: a file is missing or invalid, or the arrays are inconsistent.
    """
    source = ArrayFiles(path, options.reader)
    names = read_class_names(source.folder, options.reader)
    names = names or tuple(map(str, range(source.one_hot_width(source.find("train")[1]))))
    arrays, values, files = {}, {}, {}
    for split in _SPLITS:
        arrays[split], labels = source.read_labeled(source.find(split))
        files[split], labels_file = (source.path / name for name in source.find(split))
        values[split] = _values(labels, labels_file, names)
    _check_alike(files["train"], *arrays.values())
    classes = number_labels(values, options, "classes.txt")
    dataset: ImageDataset | Numbers
    if images := _as_images(arrays, options, files["train"]):
        dataset = ImageDataset(images, classes.labels, classes.names, augment=augment, size=size)
        note = ""
    else:
        refuse_augmentation(augment, "npy")
        arrays, note = _with_channels_first(arrays, options, files["train"])
        checked = None if options.allow_nan or options.reader == 1 else files
        dataset = Numbers(arrays, classes.labels, classes.names, checked)
    dataset.reading = Reading(str(files["train"]), str(files["validation"]))
    dataset.reading = dataset.reading.noting(classes.note, note)
    return dataset


def _values(labels: npt.NDArray[Any], file: Path, names: tuple[str, ...]) -> Values:
    distinct, codes = np.unique(labels, return_inverse=True)
    if labels.dtype.kind == "b" and names:
        distinct = distinct.astype(int)
    texts = [
        value.decode(errors="replace") if isinstance(value, bytes) else str(value)
        for value in distinct.tolist()
    ]
    return Values(
        texts, codes, lambda index: f"{file}, sample {index}", names, labels.dtype.kind in "SU"
    )


def _check_alike(file: Path, train: npt.NDArray[Any], validation: npt.NDArray[Any]) -> None:
    if train.dtype.kind not in "biuf" or train.ndim < 2:
        cure = (
            "Reshape it to (N, 1)."
            if train.dtype.kind in "biuf"
            else "Convert it to a numeric dtype."
        )
        raise DataError(
            f"{file} contains {train.dtype} values of shape {train.shape}, but the inputs must be "
            f"images or numbers of shape (N, ...). {cure}"
        )
    # Integer pixels in one split and float pixels in the other are unlikely to share a scale.
    kinds = {one.dtype.kind == "f" for one in (train, validation)}
    is_mixed = len(kinds) > 1 and (train.ndim > 2 or np.uint8 in (train.dtype, validation.dtype))
    if validation.shape[1:] != train.shape[1:] or is_mixed or validation.dtype.kind not in "biuf":
        raise DataError(
            f"{file.parent}: the training samples are {train.dtype} of shape {train.shape[1:]}, "
            f"but the validation samples are {validation.dtype} of shape {validation.shape[1:]}. "
            "Use the same dtype and shape for both."
        )


def _as_images(
    arrays: dict[Split, npt.NDArray[Any]], options: NpyOptions, file: Path
) -> dict[Split, npt.NDArray[np.uint8]]:
    """Return the arrays as channels-last uint8 images, or an empty dict if they are not images."""
    train = arrays["train"]
    shape = train.shape[1:]
    if train.dtype.kind not in "iu" or len(shape) not in (2, 3):
        return {}
    if any(a.dtype != np.uint8 and (a.min() < 0 or a.max() > 255) for a in arrays.values()):
        return {}
    channels = options.channels
    if len(shape) == 3 and channels not in ("first", "last"):
        if shape[2] not in (1, 3) and shape[0] not in (1, 3):
            raise DataError(
                f"{file} contains {train.dtype} values of shape {train.shape}, but images are "
                "expected to have 1 or 3 channels. To use a different number of channels, add "
                "channels=first or channels=last to specify the channel axis."
            )
        channels = "last" if shape[2] in (1, 3) else "first"
    images = {split: array.astype(np.uint8, copy=False) for split, array in arrays.items()}
    if len(shape) == 3 and channels == "first":
        return {split: array.transpose(0, 2, 3, 1) for split, array in images.items()}
    return images


def _with_channels_first(
    arrays: dict[Split, npt.NDArray[Any]], options: NpyOptions, file: Path
) -> tuple[dict[Split, npt.NDArray[Any]], str]:
    """Transpose channels-last arrays to channels-first; return them and a note for the user."""
    shape = arrays["train"].shape[1:]
    if len(shape) != 3 or options.channels == "first" or options.reader == 1:
        return arrays, ""
    looks_last = shape[2] in (1, 3) and min(shape[:2]) >= _LEAST_SIDE
    if options.channels == "last" or (options.channels == "auto" and looks_last):
        moved = {split: array.transpose(0, 3, 1, 2) for split, array in arrays.items()}
        return moved, "the last axis is read as channels"
    if looks_last:
        logger.warning(
            f"{file} appears to contain channels-last images of shape {shape}, which are passed "
            "to the model unchanged. Add channels=last to convert them to channels-first, or "
            "channels=first to keep them as they are.",
            extra=ONCE,
        )
    return arrays, ""
