"""Random augmentation of training images: crops, horizontal flips and user-defined functions.

**crop** takes a window of the output size at a random position. If the image is no larger than the
output, it is first reflection-padded by an eighth of its side. For CIFAR-10's 32 pixels, this is
the usual padding by 4 (He et al. 2015 pad with zeros).

**resized-crop** takes a region of random area and aspect ratio, and scales it to the output size by
antialiased bilinear interpolation:

    area   a uniform from `scale` to 1, as a fraction of the image area
    ratio  r log-uniform from 3/4 to 4/3, width by height
    part   round(sqrt(a W H r)) x round(sqrt(a W H / r)), anywhere inside the image

(Szegedy et al. 2014, "Going Deeper with Convolutions", section 6, with the numbers of torchvision's
RandomResizedCrop. The first of ten attempts that fits is used; the fallback is a center crop.)

**mirror** flips the image horizontally with probability 1/2.

Color jitter and RandAugment are in `data.transforms`. Every augmentation is determined by the
sample's 64-bit random seed (`bits`); see `data.draws`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from arignote.base.errors import UserError
from arignote.config.augment_options import Augment, parse_augment
from arignote.config.plugins import find_code
from arignote.data.decode import Box, Images, Size
from arignote.data.draws import (
    Bits,
    Draws,
    global_generators_restored,
    seed_global_generators,
)
from arignote.data.sharding import Indices

_LOW_24_BITS = np.uint64(0xFFFFFF)
_RATIOS = (3 / 4, 4 / 3)
_TRIES = 10


class Windows(NamedTuple):
    """The crop offsets and horizontal-flip flags for a batch of N images."""

    y: Indices
    """Top row of each crop, (N,). Rows outside the image are filled by reflection, as with
    `numpy.pad(mode="reflect")`.
    """
    x: Indices
    """Left column of each crop, (N,)."""
    mirrored: npt.NDArray[np.bool_]
    """Whether each crop is flipped horizontally, (N,)."""


def random_windows(augment: Augment, bits: Bits, size: Size, whole: Size) -> Windows:
    """Choose each image's crop (random or centered) and flip from its random seed in `bits`."""
    y, x = (
        np.full(len(bits), (full - part) // 2, np.int64)
        for part, full in zip(size, whole, strict=True)
    )
    if augment.crop == "crop":
        pads = tuple(side // 8 for side in size) if size == whole else (0, 0)
        # Each offset uses 24 of the sample's random bits.
        draws = bits & _LOW_24_BITS, (bits >> np.uint64(24)) & _LOW_24_BITS
        y, x = (
            _below(full - part + 2 * pad + 1, drawn) - pad
            for full, part, pad, drawn in zip(whole, size, pads, draws, strict=True)
        )
    return Windows(y, x, is_mirrored(bits) & augment.mirror)


def is_mirrored(bits: Bits) -> npt.NDArray[np.bool_]:
    """Return a boolean mask of the images to flip horizontally, given their random seeds."""
    # Use the top bit, because the crop offsets use the lower 48.
    return (bits >> np.uint64(63)).astype(bool)


def _below(bound: int, bits: Bits) -> Indices:
    """Map 24-bit random values to integers in `range(bound)` by multiplying and shifting."""
    return ((bits * np.uint64(bound)) >> np.uint64(24)).astype(np.int64)


def copy_windows(images: Images | Sequence[Images], windows: Windows, out: Images) -> None:
    """Crop and flip N images (H, W, C) as `windows` specifies, and write them to `out`."""
    height, width, channels = out.shape[1:]
    y, x, mirrored = windows
    if (y.any() or x.any()) and images[0].shape[:2] == (height, width):
        # The crop is as large as the image, so shifting it needs padding; see `random_windows`.
        pads = height // 8, width // 8
        images = np.pad(images, ((0, 0), *((pad, pad) for pad in pads), (0, 0)), mode="reflect")
        y, x = y + pads[0], x + pads[1]
    elif isinstance(images, np.ndarray) and images.shape == out.shape and not mirrored.any():
        out[:] = images
        return
    places = zip(y.tolist(), x.tolist(), mirrored.tolist(), strict=True)
    for target, image, (top, left, flipped) in zip(out, images, places, strict=True):
        window = image[top : top + height, left : left + width]
        if flipped:
            # Copy one channel at a time, so that NumPy's innermost loop runs along a row. Copying
            # whole pixels in reverse would move only three bytes at a time, which is slower.
            for channel in range(channels):
                target[..., channel] = window[:, ::-1, channel]
        else:
            target[:] = window


def random_part(width: int, height: int, bits: int, scale: float = Augment().scale) -> Box:
    """Return the crop box for a random resized crop of a `width` x `height` image."""
    draws = Draws(bits, "resized-crop")
    low, high = (math.log(ratio) for ratio in _RATIOS)
    for _ in range(_TRIES):
        area = draws.uniform(scale, 1) * width * height
        ratio = math.exp(draws.uniform(low, high))
        wide, tall = round(math.sqrt(area * ratio)), round(math.sqrt(area / ratio))
        if 0 < wide <= width and 0 < tall <= height:
            left, top = draws.below(width - wide + 1), draws.below(height - tall + 1)
            return left, top, left + wide, top + tall
    wide = min(width, round(height * _RATIOS[1]))
    tall = min(height, round(width / _RATIOS[0]))
    left, top = (width - wide) // 2, (height - tall) // 2
    return left, top, left + wide, top + tall


def open_augment(text: str) -> Augment:
    """Parse the `train.augment` setting, and check that any user-defined functions can be found.

    Raises:
        UserError: a step is unknown or conflicts with another step, or a file is missing.
    """
    augment = parse_augment(text)
    for name in augment.functions:
        find_code(name, "augmentation")
    return augment


@cache
def load_function(name: str) -> Callable[[Images], Any]:
    """Import the function `FILE.py:NAME` or `package.module:NAME`.

    Raises:
        UserError: the function cannot be imported or is not callable.
    """
    source = find_code(name, "augmentation")
    try:
        function: Callable[[Images], Any] = source.load()
    except Exception as error:
        reason = f"{type(error).__name__}: {error}".splitlines()[0]
        raise UserError(f"train.augment: cannot import {name}: {reason}") from error
    if not callable(function) or isinstance(function, type):
        raise UserError(f"train.augment: {name} must be a function that takes an image")
    return function


def apply_functions(functions: Iterable[str], images: Images, bits: Bits) -> None:
    """Apply the user's augmentation functions in place to each image in `images` (N, H, W, C).

    A function takes and returns an image (H, W, C) uint8; it may also return a PIL image. The
    global generators of `random`, NumPy and torch are seeded separately for each sample.

    Raises:
        UserError: a function cannot be imported, or changes the shape or dtype of the image.
    """
    loaded = {name: load_function(name) for name in functions}
    with global_generators_restored():
        for image, own in zip(images, bits.tolist(), strict=True):
            seed_global_generators(own)
            for name, function in loaded.items():
                result = np.asarray(function(image.copy()))
                if result.ndim == 2:
                    result = result[..., None]
                if (result.shape, result.dtype) != (image.shape, image.dtype):
                    raise UserError(
                        f"train.augment: {name} returned {result.dtype} of shape {result.shape}, "
                        "but it must return an image with the same dtype and shape as its input "
                        f"(uint8 of shape {image.shape})"
                    )
                image[:] = result
