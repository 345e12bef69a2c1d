"""Random images of any shape, for measuring speed without a dataset."""

from __future__ import annotations

import re
from typing import Annotated

import numpy as np
from pydantic import Field

from arignote.base.errors import UserError
from arignote.config.spec import Options, Spec
from arignote.data.images import ImageDataset

_POOL_BYTES = 2**25
_MOST_CLASSES = 1_000_000


class SyntheticOptions(Options):
    """Options that set the number of synthetic training and validation samples."""

    train: Annotated[int, Field(ge=1, le=10**8)] = 10_000
    validation: Annotated[int, Field(ge=1, le=10**8)] = 1_000


class Synthetic(ImageDataset):
    """A dataset of uniformly random images with a fixed seed (`synthetic:CxHxW,CLASSES`).

    The images come from a pool of at most 32 MiB, so the validation set repeats training images. An
    image's class is its index in the pool modulo the number of classes.
    """

    form = "synthetic:3x32x32,10[,train=N,validation=N]"
    options_type = SyntheticOptions

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> Synthetic:
        (shape, classes), options = cls.parse(spec)
        number = r"[1-9]\d{0,8}"
        if not re.fullmatch(f"{number}(x{number}){{2}},{number}", f"{shape},{classes}", re.ASCII):
            raise UserError(
                "dataset synthetic: expected CHANNELSxHEIGHTxWIDTH and the number of classes, but "
                f"got {shape},{classes}. The format is {cls.form}"
            )
        channels, height, width = (int(side) for side in shape.split("x"))
        if channels * height * width > _POOL_BYTES or int(classes) > _MOST_CLASSES:
            raise UserError(
                f"dataset synthetic supports at most {_POOL_BYTES} values per image and "
                f"{_MOST_CLASSES} classes, but got {shape},{classes}"
            )
        largest = max(options.train, options.validation)
        fitting = max(1, _POOL_BYTES // (channels * height * width))
        shape_of_all = (min(fitting, largest), height, width, channels)
        images = np.random.default_rng(0).integers(0, 256, shape_of_all, dtype=np.uint8)
        labels = np.arange(largest) % len(images) % int(classes)
        return cls(
            {"train": images, "validation": images},
            {"train": labels[: options.train], "validation": labels[: options.validation]},
            tuple(map(str, range(int(classes)))),
            augment=augment,
        )
