"""Wrap an image dataset to apply mixup or cutmix, or to leave normalization to the device."""

from __future__ import annotations

import numpy as np

from arignote.base.errors import UserError
from arignote.config.augment_options import Mix, parse_mix
from arignote.config.settings import Settings
from arignote.data.base import ArrayDataset, Arrays, Dataset, Split
from arignote.data.images import ImageDataset, normalize
from arignote.data.mixing import load_mixed
from arignote.data.sharding import Indices
from arignote.data.stages import stage


class WorkerImages(ArrayDataset):
    """A wrapper for an image dataset that applies mixup or cutmix, or returns raw uint8 images.

    Args:
        mix: how training samples are mixed; their targets are then probabilities (N, classes).
        as_bytes: return uint8 images (H, W, C) that are normalized later on the device. Compared
            with float32, this needs a quarter of the memory and of the transfer to the device.
    """

    def __init__(self, images: ImageDataset, mix: Mix | None, *, as_bytes: bool) -> None:
        channels, *size = images.sample_shape
        self._byte_shape = (*size, channels)
        self.sample_shape = self._byte_shape if as_bytes else images.sample_shape
        self.classes = images.classes
        self.train_size, self.validation_size = images.train_size, images.validation_size
        self._images, self._mix, self._as_bytes = images, mix, as_bytes

    def new_arrays(self, count: int, split: Split = "train") -> Arrays:
        inputs = np.empty((count, *self.sample_shape), np.uint8 if self._as_bytes else np.float32)
        if self._mix and split == "train":
            return Arrays(inputs, np.empty((count, len(self.classes)), np.float32))
        return Arrays(inputs, np.empty(count, np.int64))

    def load(
        self, split: Split, indices: Indices, out: Arrays, *, seed: int = 0, epoch: int = 0
    ) -> None:
        images, pixels = self._images, out.inputs
        if not self._as_bytes:
            pixels = np.empty((len(indices), *self._byte_shape), np.uint8)
        if self._mix and split == "train":
            load_mixed(images, self._mix, indices, pixels, out.targets, seed=seed, epoch=epoch)
        else:
            images.load_images(split, indices, pixels, seed=seed, epoch=epoch)
            out.targets[:] = images.labels(split, indices)
        if not self._as_bytes:
            with stage("copy"):
                normalize(pixels, images.mean, images.deviation, out.inputs)


def dataset_for_worker(dataset: Dataset, settings: Settings) -> Dataset:
    """Wrap `dataset` if the settings enable mixup, cutmix or normalization on the device.

    Raises:
        UserError: either setting is used with anything but a built-in image dataset.
    """
    mix, as_bytes = parse_mix(settings.train.mix), settings.loading.normalize == "device"
    if not mix and not as_bytes:
        return dataset
    if not isinstance(dataset, ImageDataset):
        setting = f"train.mix={settings.train.mix}" if mix else "loading.normalize=device"
        raise UserError(
            f"{setting} works only with Arignote's built-in image datasets, not with "
            f"{type(dataset).__name__}. Keep the default value, {'none' if mix else 'loader'!r}."
        )
    return WorkerImages(dataset, mix, as_bytes=as_bytes)
