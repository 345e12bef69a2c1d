"""The color jitter and RandAugment image augmentations for the `train.augment` setting.

**color-jitter** changes four properties in random order, as torchvision's ColorJitter does:

    brightness  f p                  f is uniform from 1 - x to 1 + x, and drawn for each property
    contrast    m + f (p - m)        m is the mean gray of the image
    saturation  g + f (p - g)        g is the gray of the pixel p
    hue         rotated by t         t is uniform from -x to x, as a fraction of the circle

(Howard 2013, arXiv 1312.5402.) Gray images have neither saturation nor hue.

**randaugment** applies n of 14 operations, which may repeat, at magnitude m of 30 (Cubuk et al.
2019, arXiv 1909.13719). The operations and their ranges are those of torchvision's RandAugment,
with nearest-neighbor sampling and black outside the image.

Do not change the order of the random draws, because resumed runs depend on it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
from PIL import Image, ImageEnhance, ImageOps

from arignote.config.augment_options import ColorJitterOptions, RandAugmentOptions
from arignote.config.spec import Options
from arignote.data.augment import is_mirrored
from arignote.data.decode import Images, to_picture
from arignote.data.draws import Bits, Draws

_Change = Callable[[Image.Image, float], Image.Image]
_SHIFT = 150 / 331
"""The largest translation as a fraction of the side: AutoAugment's 150 pixels of 331."""


def _enhance(kind: Callable[[Image.Image], ImageEnhance._Enhance]) -> _Change:
    return lambda picture, by: kind(picture).enhance(1 + by)


def _rotate_hue(picture: Image.Image, by: float) -> Image.Image:
    if picture.mode == "L":
        return picture
    hue, saturation, value = picture.convert("HSV").split()
    # Pillow has 256 hues, and torchvision counts 255 of them as the whole circle.
    hue = hue.point([(old + int(by * 255)) % 256 for old in range(256)])
    return Image.merge("HSV", (hue, saturation, value)).convert("RGB")


def _affine(picture: Image.Image, *matrix: float) -> Image.Image:
    """Apply an affine transform: pixel (x, y) is read from (ax + by + c, dx + ey + f)."""
    return picture.transform(picture.size, Image.Transform.AFFINE, matrix, Image.Resampling.NEAREST)


_JITTERS: dict[str, _Change] = {
    "brightness": _enhance(ImageEnhance.Brightness),
    "contrast": _enhance(ImageEnhance.Contrast),
    "saturation": _enhance(ImageEnhance.Color),
    "hue": _rotate_hue,
}

_OPERATIONS: tuple[tuple[float, bool, _Change], ...] = (
    # The strength at m = 30, whether its sign is random, and the operation.
    (0, False, lambda p, v: p),
    (0.3, True, lambda p, v: _affine(p, 1, v, 0, 0, 1, 0)),
    (0.3, True, lambda p, v: _affine(p, 1, 0, 0, v, 1, 0)),
    (_SHIFT, True, lambda p, v: _affine(p, 1, 0, -int(v * p.width), 0, 1, 0)),
    (_SHIFT, True, lambda p, v: _affine(p, 1, 0, 0, 0, 1, -int(v * p.height))),
    (30, True, lambda p, v: p.rotate(v)),
    (0.9, True, _enhance(ImageEnhance.Brightness)),
    (0.9, True, _enhance(ImageEnhance.Color)),
    (0.9, True, _enhance(ImageEnhance.Contrast)),
    (0.9, True, _enhance(ImageEnhance.Sharpness)),
    (4, False, lambda p, v: ImageOps.posterize(p, 8 - round(v))),
    (255, False, lambda p, v: ImageOps.solarize(p, math.ceil(255 - v))),
    (0, False, lambda p, v: ImageOps.autocontrast(p)),
    (0, False, lambda p, v: ImageOps.equalize(p)),
)


def color_jitter(picture: Image.Image, options: ColorJitterOptions, draws: Draws) -> Image.Image:
    """Randomly change the brightness, contrast, saturation and hue of a grayscale or RGB image."""
    order = draws.shuffled(list(_JITTERS))
    # Always draw all four numbers, so that disabling one property does not affect the others.
    drawn = {name: draws.uniform(-1, 1) for name in _JITTERS}
    for name in order:
        if strength := getattr(options, name):
            picture = _JITTERS[name](picture, strength * drawn[name])
    return picture


def rand_augment(picture: Image.Image, options: RandAugmentOptions, draws: Draws) -> Image.Image:
    """Apply RandAugment to a grayscale or RGB image."""
    for _ in range(options.n):
        largest, signed, change = _OPERATIONS[draws.below(len(_OPERATIONS))]
        sign = -1 if draws.below(2) and signed else 1
        picture = change(picture, sign * (largest * options.m / 30))
    return picture


def apply_transforms(transforms: Sequence[tuple[str, Options]], images: Images, bits: Bits) -> None:
    """Apply color jitter, RandAugment and flips in place to `images` (N, H, W, C)."""
    for image, own, mirrored in zip(images, bits.tolist(), is_mirrored(bits), strict=True):
        picture = to_picture(image)
        for name, options in transforms:
            if isinstance(options, ColorJitterOptions):
                picture = color_jitter(picture, options, Draws(own, name))
            elif isinstance(options, RandAugmentOptions):
                picture = rand_augment(picture, options, Draws(own, name))
            elif name == "mirror" and mirrored:
                picture = ImageOps.mirror(picture)
        image[:] = np.asarray(picture).reshape(image.shape)
