"""Image files to arrays (H, W, C) of bytes."""

from __future__ import annotations

import errno
import io
import struct
import time
import warnings
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

import numpy as np
import numpy.typing as npt
from PIL import Image, UnidentifiedImageError

from arignote.base.errors import DataError
from arignote.base.files import open_regular
from arignote.data.pixels import DEEP_MODES, Pixels
from arignote.data.stages import stage

Images: TypeAlias = npt.NDArray[np.uint8]
"""Images, shape (N, H, W, C), or one, (H, W, C)."""
Size: TypeAlias = tuple[int, int]
"""Height and width, in pixels."""
Box: TypeAlias = tuple[float, float, float, float]
"""A part of an image in pixels: left, top, right, bottom."""
Part: TypeAlias = Callable[[int, int], Box]
"""Which part is wanted of an image of the given width and height."""

PATIENCE_SECONDS = 20.0
"""How long reading is tried again where storage fails."""
_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.1, 2.0
_PERMANENT = (
    *(errno.ENOENT, errno.EACCES, errno.EPERM, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG),
    errno.EINVAL,
)
"""Errors that trying again does not help; those of a network file system may soon be gone."""

_SCALES = (8, 4, 2)
"""Factors by which libjpeg can reduce the sides of an image while it decodes it."""
_AS_SHOWN = Pixels()
_DAMAGED = (
    *(OSError, SyntaxError, ValueError, EOFError, LookupError, TypeError, ArithmeticError),
    *(struct.error, zlib.error, Image.DecompressionBombError),
)
"""All that Pillow is known to raise for damaged files."""


class BadImageError(DataError):
    """A file could be read, but does not hold a whole image."""


def read_file(path: str, offset: int = 0, size: int = -1) -> bytes:
    """Read a file, or `size` bytes of it. If its storage fails, try again for `PATIENCE_SECONDS`.

    Raises:
        DataError: it cannot be read.
    """
    deadline, pause = time.monotonic() + PATIENCE_SECONDS, _FIRST_PAUSE_SECONDS
    while True:
        try:
            with stage("read"), open_regular(Path(path)) as file:
                file.seek(offset)
                return file.read(size)
        except OSError as error:
            reason = f"cannot read {path} ({error.strerror})"
            if error.errno in _PERMANENT:
                raise DataError(
                    f"{reason}. Make sure that the file exists and is readable."
                ) from None
        if time.monotonic() + pause > deadline:
            raise DataError(
                f"{reason}, even after retrying for {PATIENCE_SECONDS:g} s. Check that its storage "
                "is available."
            )
        time.sleep(pause)
        pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)


def deep_image(content: bytes) -> Image.Image | None:
    """Return the image in the bytes of a file if it is whole and has more than 256 levels."""
    with suppress(*_DAMAGED):
        image = Image.open(io.BytesIO(content))
        if image.mode in DEEP_MODES:
            image.load()
            return image
    return None


def decode(
    content: bytes,
    name: str,
    size: Size | None,
    part: Part | None = None,
    pixels: Pixels = _AS_SHOWN,
) -> Images:
    """The image in the bytes of a file, of any format that Pillow reads, as RGB: (*size, 3).

    Args:
        name: what errors call it.
        size: by default, that of the image.
        part: use this part, resized to `size`, instead of the largest one in the middle.

    Raises:
        BadImageError: the file is truncated, or no image.
    """
    try:
        with stage("decode"), Image.open(io.BytesIO(content)) as image:
            if image.format == "EPS":  # Pillow would start a program to decode it.
                raise UnidentifiedImageError
            orientation = pixels.orientation(image)
            upright = (image.height, image.width) if orientation > 4 else image.size
            target = (size[1], size[0]) if size else upright
            box = _reduce(image, part(*upright) if part else _middle(upright, target), target)
            return np.asarray(_resized(pixels.rgb(image, orientation), box, target))
    except UnidentifiedImageError:
        raise BadImageError(f"{name} is not an image that Pillow can read") from None
    except _DAMAGED as error:
        raise BadImageError(f"{name} is corrupted ({error})") from None


def decode_like(
    path: str, sample_shape: tuple[int, int, int], pixels: Pixels = _AS_SHOWN
) -> Images:
    """The image in a file as a validation image of `sample_shape` (C, H, W), C 1 or 3.

    Returns:
        (1, H, W, C); if C is 1, colors become gray.

    Raises:
        BadImageError: the file is truncated, or no image.
        DataError: the file cannot be read.
    """
    channels, height, width = sample_shape
    content = read_file(path)
    with warnings.catch_warnings():
        # Pillow warns of large images, and of much that is odd in a file, but decodes them.
        warnings.simplefilter("ignore")
        image = decode(content, path, (height, width), pixels=pixels)
    # A copy, because Pillow's own memory is read-only.
    array = np.array(image if channels == 3 else Image.fromarray(image).convert("L"))
    return array.reshape(1, height, width, channels)


def to_picture(image: Images) -> Image.Image:
    """Convert an image (H, W, C), C 1 or 3, to one of Pillow's."""
    return Image.fromarray(image[..., 0] if image.shape[-1] == 1 else image)


def resize_part(image: Images, box: Box, size: Size) -> Images:
    """`box` of an image (H, W, C), C 1 or 3, resized to `size`, antialiased."""
    return np.asarray(_resized(to_picture(image), box, (size[1], size[0]))).reshape(*size, -1)


def _resized(picture: Image.Image, box: Box, size: tuple[int, int]) -> Image.Image:
    return picture.resize(size, Image.Resampling.BILINEAR, box=box)


def _middle(image: tuple[int, int], size: tuple[int, int]) -> Box:
    """The largest middle part of an `image` with the aspect ratio of `size`, both (W, H)."""
    width, height = image
    # Compared as whole numbers and divided last: a rounded ratio could make the part larger than
    # the image by its last bit, which Pillow refuses.
    wide, tall = width * size[1], height * size[0]
    if wide > tall:
        width_used, height_used = tall / size[1], float(height)
    else:
        width_used, height_used = float(width), wide / size[0]
    left, top = (width - width_used) / 2, (height - height_used) / 2
    return left, top, left + width_used, top + height_used


def _reduce(image: Image.Image, box: Box, size: tuple[int, int]) -> Box:
    """Choose the scale at which `image` is decoded for `size` (W, H); return `box` at that scale.

    A JPEG is decoded at the smallest of libjpeg's scales at which `box` still has as many pixels
    as `size`. A pixel at a smaller scale is the mean of a square, which libjpeg computes from fewer
    coefficients: less is decoded and less is resized, for values that differ by 1 or 2 of 255.
    """
    wide, tall = (box[2] - box[0]) / size[0], (box[3] - box[1]) / size[1]
    scale = next((scale for scale in _SCALES if min(wide, tall) >= scale), 1)
    if scale > 1 and image.format == "JPEG":
        # Of all sizes that are no smaller than the one asked for, Pillow takes the smallest.
        image.draft("RGB", (image.width // scale, image.height // scale))
        box = (box[0] / scale, box[1] / scale, box[2] / scale, box[3] / scale)
    return box
