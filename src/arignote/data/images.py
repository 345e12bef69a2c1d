"""The base class for image datasets, with image storage, augmentation and normalization."""

from __future__ import annotations

import math
import mmap
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from arignote.base.errors import DataError, UserError
from arignote.config.augment_options import Augment
from arignote.data.augment import (
    apply_functions,
    copy_windows,
    open_augment,
    random_part,
    random_windows,
)
from arignote.data.base import ArrayDataset, Arrays, Split
from arignote.data.decode import BadImageError, Images, Part, Size, decode, read_file, resize_part
from arignote.data.draws import sample_bits
from arignote.data.labels import Labels
from arignote.data.pixels import Pixels
from arignote.data.sharding import Indices
from arignote.data.stages import stage
from arignote.data.transforms import apply_transforms

if TYPE_CHECKING:
    import torch

STATISTICS_IMAGES = 1000
"""The maximum number of training images used to compute the mean and standard deviation."""
_CHUNK = 20
"""The number of images loaded at a time when computing statistics, to limit memory use."""
_SMALL_BYTES = 2**14
_KEPT_BYTES = 2**31

decode_threads = 4
"""The number of decoding threads in this process. Loaders use 1, since they run in parallel."""


class ArrayImages:
    """The images of a dataset split, stored in an in-memory or memory-mapped array."""

    def __init__(self, images: Images) -> None:
        """Wrap a uint8 array of shape (N, H, W) or (N, H, W, C). Indices wrap around modulo N."""
        self._images = images[..., None] if images.ndim == 3 else images
        height, width, channels = self._images.shape[1:]
        self.shape = height, width, channels

    def whole(self, indices: Indices) -> Images | Sequence[Images]:
        """Return the uncropped images at `indices`, each of shape (H, W, C)."""
        indices = indices % len(self._images)
        # Copy small images in one call. Return views of large ones, so only the crops get copied.
        if math.prod(self.shape) <= _SMALL_BYTES:
            return self._images[indices]
        return [self._images[index] for index in indices.tolist()]

    def parts(self, indices: Indices, parts: Sequence[Part], size: Size) -> Sequence[Images]:
        """Crop each image at `indices` to its box from `parts`, and resize it to `size`."""
        height, width, _ = self.shape
        return [
            resize_part(self._images[index], part(width, height), size)
            for index, part in zip((indices % len(self._images)).tolist(), parts, strict=True)
        ]


class ImageFiles:
    """A list of image files that multiple threads can read by index."""

    def __init__(self, paths: Sequence[str]) -> None:
        self._paths = paths

    def __len__(self) -> int:
        return len(self._paths)

    def name(self, index: int) -> str:
        """Return the name of file `index`, for error messages."""
        return self._paths[index]

    def read(self, index: int) -> bytes:
        """Return the raw bytes of file `index`.

        Raises:
            DataError: the file cannot be read.
        """
        return read_file(self._paths[index])


class EncodedImages:
    """The images of a dataset split, decoded on demand and cached in memory if they fit."""

    def __init__(self, files: ImageFiles, *, size: int, keep: bool, pixels: Pixels) -> None:
        """Decode the first image to find the shape that all images must have after resizing.

        Args:
            size: resize and center-crop to this side length; 0 keeps the original size.
            keep: cache the decoded images, if all fit into 2 GiB.

        Raises:
            DataError: the first image cannot be decoded.
        """
        self._files, self._size = files, (size, size) if size else None
        self.pixels = pixels
        height, width, channels = self._decode(0).shape
        self.shape = height, width, channels
        everything = (len(files), *self.shape)
        self._kept: Images | None = None
        if keep and math.prod(everything) <= _KEPT_BYTES:
            self._kept = _shared_zeros(math.prod(everything)).reshape(everything)
        self._is_kept = _shared_zeros(len(files)).view(bool)

    def whole(self, indices: Indices) -> Images:
        """Return the decoded images at `indices` as an array of shape (N, H, W, C).

        Raises:
            DataError: an image cannot be read.
        """
        if self._kept is None:
            return self._decode_all(indices)
        missing = np.unique(indices[~self._is_kept[indices]])
        if len(missing):
            # Write the pixels before setting the flag, because other loaders share this cache.
            self._kept[missing] = self._decode_all(missing)
            self._is_kept[missing] = True
        return self._kept[indices]

    def parts(self, indices: Indices, parts: Sequence[Part], size: Size) -> Images:
        """Decode the images at `indices`, crop each to its box from `parts`, and resize it.

        Raises:
            DataError: an image cannot be read.
        """
        assert size == self.shape[:2]
        return self._decode_all(indices, parts)

    def _decode_all(self, indices: Indices, parts: Sequence[Part] | None = None) -> Images:
        images = np.empty((len(indices), *self.shape), np.uint8)

        def decode_one(place: int) -> None:
            index = int(indices[place])
            image = self._decode(index, parts[place] if parts else None)
            if image.shape != self.shape:
                height, width, _ = self.shape
                raise DataError(
                    f"{self._files.name(index)} is {image.shape[1]}x{image.shape[0]} pixels, but "
                    f"the first image is {width}x{height}. Add the option size=N to resize all "
                    "images to N x N pixels."
                )
            images[place] = image

        with ThreadPoolExecutor(decode_threads) as pool:
            # Consume the results, so that exceptions in the threads propagate.
            list(pool.map(decode_one, range(len(indices))))
        return images

    def _decode(self, index: int, part: Part | None = None) -> Images:
        try:
            content, name = self._files.read(index), self._files.name(index)
            return decode(content, name, self._size, part, self.pixels)
        except BadImageError as error:
            raise DataError(
                f"{error}. Replace the file, or skip unreadable images with `arignote prepare "
                "--skip-bad` or the imagefolder option skip_bad=true"
            ) from None


def _shared_zeros(size: int) -> npt.NDArray[np.uint8]:
    """Allocate zeroed memory that is shared with forked processes, for the decoded image cache.

    Its pages take memory only when they are written.
    """
    return np.frombuffer(mmap.mmap(-1, max(size, 1)), np.uint8)[:size]


class ImageDataset(ArrayDataset):
    """A dataset of labeled images, each of shape (C, H, W).

    Inputs are normalized with the per-channel mean and standard deviation. These statistics come
    from evenly spaced training images, so they are identical on every worker.
    """

    pixel_levels: tuple[float, ...] = ()
    """See `Pixels.levels`."""

    def __init__(
        self,
        images: Mapping[Split, Images | EncodedImages],
        labels: Mapping[Split, Labels],
        classes: tuple[str, ...],
        *,
        augment: str,
        size: int = 0,
    ) -> None:
        """Create the dataset from the images and labels of each split.

        Args:
            images: for each split, a uint8 array (see `ArrayImages`) or encoded image files.
            size: the side length of the square crop, or 0 to use the full image size.

        Raises:
            UserError: `augment` is invalid, or `size` is larger than the images.
            DataError: the images of the two splits differ in size.
        """
        self._images = {
            split: ArrayImages(each) if isinstance(each, np.ndarray) else each
            for split, each in images.items()
        }
        train, validation = self._images["train"].shape, self._images["validation"].shape
        if train != validation:
            shapes = [f"{w}x{h} with {c} channels" for h, w, c in (train, validation)]
            raise DataError(
                f"the training images are {shapes[0]}, but the validation images are {shapes[1]}. "
                "Use the same size for both."
            )
        height, width, channels = train
        if size > min(height, width):
            raise UserError(
                f"size={size} is larger than the images, which are {width}x{height}. Use a size of "
                f"at most {min(height, width)}."
            )
        self.classes, self._labels = classes, labels
        self.sample_shape = (channels, size or height, size or width)
        self.train_size, self.validation_size = len(labels["train"]), len(labels["validation"])
        self._augment = open_augment(augment)
        if channels not in (1, 3) and (
            self._augment.transforms or self._augment.crop == "resized-crop"
        ):
            raise UserError(
                f"augmentation {augment} requires images with 1 or 3 channels, but these images "
                f"have {channels}. Use only the crop and mirror augmentations."
            )

    @cached_property
    def mean(self) -> tuple[float, ...]:  # type: ignore[override]
        """The per-channel mean of the training images."""
        return self.statistics[0]

    @cached_property
    def deviation(self) -> tuple[float, ...]:  # type: ignore[override]
        """The per-channel standard deviation of the training images (1 for a constant channel)."""
        return self.statistics[1]

    def load(
        self, split: Split, indices: Indices, out: Arrays, *, seed: int = 0, epoch: int = 0
    ) -> None:
        channels, height, width = self.sample_shape
        images = np.empty((len(indices), height, width, channels), np.uint8)
        self.load_images(split, indices, images, seed=seed, epoch=epoch)
        with stage("copy"):
            normalize(images, self.mean, self.deviation, out.inputs)
        out.targets[:] = self.labels(split, indices)

    def labels(self, split: Split, indices: Indices) -> Labels:
        """Return the class indices of the samples at `indices`."""
        return self._labels[split][indices]

    def load_images(
        self, split: Split, indices: Indices, out: Images, *, seed: int = 0, epoch: int = 0
    ) -> None:
        """Load augmented, unnormalized images into the uint8 array `out` (N, H, W, C).

        Raises:
            DataError: an image cannot be read.
        """
        if not len(indices):
            return
        source, bits = self._images[split], sample_bits(indices, seed=seed, epoch=epoch)
        augment = self._augment if split == "train" else Augment()
        size = out.shape[1], out.shape[2]
        images: Images | Sequence[Images]
        if augment.crop == "resized-crop":
            parts = [partial(random_part, bits=own, scale=augment.scale) for own in bits.tolist()]
            images = source.parts(indices, parts, size)
        else:
            images = source.whole(indices)
        with stage("copy"):
            copy_windows(images, random_windows(augment, bits, size, images[0].shape[:2]), out)
        if augment.transforms:
            with stage("augment"):
                apply_transforms(augment.transforms, out, bits)
        if augment.functions:
            with stage("augment"):
                apply_functions(augment.functions, out, bits)

    def brightness(self, inputs: torch.Tensor) -> torch.Tensor:
        """Undo the normalization of `inputs` (N, C, H, W), and return pixel values in [0, 1]."""
        shift, scale = (
            inputs.new_tensor(numbers)[:, None, None] for numbers in (self.mean, self.deviation)
        )
        return ((inputs * scale + shift) / 255).clamp_(0, 1)

    @cached_property
    def statistics(self) -> tuple[tuple[float, ...], tuple[float, ...]]:
        """The per-channel mean and standard deviation, estimated from a subset of training images.

        Raises:
            DataError: an image cannot be read.
        """
        used = min(self.train_size, STATISTICS_IMAGES)
        chosen = np.arange(used, dtype=np.int64) * self.train_size // used
        # Build a histogram of each channel. Integer counts are exact, so the result does not depend
        # on the order of the images.
        counts = np.zeros((self.sample_shape[0], 256), np.int64)
        for start in range(0, used, _CHUNK):
            for image in self._images["train"].whole(chosen[start : start + _CHUNK]):
                for channel, count in enumerate(counts):
                    count += np.bincount(image[..., channel].ravel(), minlength=256)
        pixels, values = counts.sum(axis=1), np.arange(256.0)
        mean = counts @ values / pixels
        deviation = np.sqrt((counts * (values - mean[:, None]) ** 2).sum(axis=1) / pixels)
        # Normalize a constant channel to 0 instead of NaN.
        deviation[deviation == 0] = 1.0
        return tuple(mean.tolist()), tuple(deviation.tolist())


def normalize(
    images: Images,
    mean: Sequence[float],
    deviation: Sequence[float],
    out: npt.NDArray[np.floating],
) -> None:
    """Normalize uint8 images (N, H, W, C) per channel into the float32 array `out` (N, C, H, W)."""
    for channel, (shift, scale) in enumerate(zip(mean, deviation, strict=True)):
        plane = out[:, channel]
        np.subtract(images[..., channel], np.float32(shift), out=plane)
        np.divide(plane, np.float32(scale), out=plane)
