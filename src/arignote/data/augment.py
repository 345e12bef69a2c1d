"""How training images are changed at random: crop, resized crop, mirror, and users' functions.

**crop** is a window of the sample's size at a random place of the image. If the image is no larger
than the sample, an eighth of its side is added at each border first, by reflection (for the 32
pixels of CIFAR-10 that is the usual padding by 4; He et al. 2015 pad with zeros).

**resized-crop** is a part of random area and aspect ratio, resized to the sample's size by
antialiased bilinear interpolation:

    area   a uniform from `scale` to 1, of the image's
    ratio  r log-uniform from 3/4 to 4/3, width by height
    part   round(sqrt(a W H r)) x round(sqrt(a W H / r)), anywhere inside the image

(Szegedy et al. 2014, "Going Deeper with Convolutions", section 6, with the numbers of torchvision's
RandomResizedCrop: the first of ten draws that fits, else the middle, as wide as the ratios allow.)

**mirror** exchanges left and right with probability 1/2.

Color jitter and RandAugment are in `data.transforms`. All of it is a function of the
sample's 64 random bits: see `data.draws`.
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
    """Which part of each of N images is its sample."""

    y: Indices
    """First row, (N,). Rows before the first and after the last of the image are reflections of
    those inside, as with `numpy.pad(mode="reflect")`."""
    x: Indices
    """First column, (N,), likewise."""
    mirrored: npt.NDArray[np.bool_]
    """Whether left and right change places, (N,)."""


def random_windows(augment: Augment, bits: Bits, size: Size, whole: Size) -> Windows:
    """The windows of samples with `bits` (N,): of a crop at a random place, else in the middle."""
    y, x = (
        np.full(len(bits), (full - part) // 2, np.int64)
        for part, full in zip(size, whole, strict=True)
    )
    if augment.crop == "crop":
        pads = tuple(side // 8 for side in size) if size == whole else (0, 0)
        # From 24 random bits each.
        draws = bits & _LOW_24_BITS, (bits >> np.uint64(24)) & _LOW_24_BITS
        y, x = (
            _below(full - part + 2 * pad + 1, drawn) - pad
            for full, part, pad, drawn in zip(whole, size, pads, draws, strict=True)
        )
    return Windows(y, x, is_mirrored(bits) & augment.mirror)


def is_mirrored(bits: Bits) -> npt.NDArray[np.bool_]:
    """Which of the samples `mirror` flips, (N,)."""
    # The top bit: the crop uses the lower 48.
    return (bits >> np.uint64(63)).astype(bool)


def _below(bound: int, bits: Bits) -> Indices:
    """Numbers in range(bound) from 24 random bits each, without the bias of a modulus."""
    return ((bits * np.uint64(bound)) >> np.uint64(24)).astype(np.int64)


def copy_windows(images: Images | Sequence[Images], windows: Windows, out: Images) -> None:
    """Copy the window of each of `images` (N, each (H, W, C)) to `out` (N, height, width, C)."""
    height, width, channels = out.shape[1:]
    y, x, mirrored = windows
    if (y.any() or x.any()) and images[0].shape[:2] == (height, width):
        # There is no room to shift a window of this size: see `random_windows`.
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
            # Channel by channel, so that NumPy's innermost loop runs along a row: over whole
            # pixels, backwards, it would copy three bytes at a time, which takes longer.
            for channel in range(channels):
                target[..., channel] = window[:, ::-1, channel]
        else:
            target[:] = window


def random_part(width: int, height: int, bits: int, scale: float = Augment().scale) -> Box:
    """The part of an image of width x height pixels that `resized-crop` uses."""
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
    """The steps of `train.augment`, after a check that the files of functions exist.

    Raises:
        UserError: a step is unknown or does not fit the others, or a file is missing.
    """
    augment = parse_augment(text)
    for name in augment.functions:
        find_code(name, "augmentation")
    return augment


@cache
def load_function(name: str) -> Callable[[Images], Any]:
    """Import the function `FILE.py:NAME` or `package.module:NAME`.

    Raises:
        UserError: it cannot be imported, or called.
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
    """Replace each of `images` (N, H, W, C) by what the user's functions return for it.

    A function takes and returns an image (H, W, C) uint8; it may also return a PIL image. The
    global generators of `random`, NumPy and torch are seeded with the sample's bits before.

    Raises:
        UserError: a function cannot be imported, or returns no image of the same shape.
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
