"""Read image files and decode them into uint8 arrays of shape (H, W, C) with Pillow."""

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

import numpy as np
import numpy.typing as npt
from PIL import Image, UnidentifiedImageError

from arignote.base.errors import DataError
from arignote.base.files import open_regular
from arignote.data.pixels import DEEP_MODES, Pixels
from arignote.data.stages import stage

type Images = npt.NDArray[np.uint8]
"""A batch of images of shape (N, H, W, C), or a single image of shape (H, W, C)."""
type Size = tuple[int, int]
"""Height and width, in pixels."""
type Box = tuple[float, float, float, float]
"""A crop box in pixels: left, top, right, bottom."""
type Part = Callable[[int, int], Box]
"""A function that returns the crop box for an image of the given width and height."""

PATIENCE_SECONDS = 20.0
"""How long to keep retrying a read after a storage error."""
_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.1, 2.0
_PERMANENT = (
    *(errno.ENOENT, errno.EACCES, errno.EPERM, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG),
    errno.EINVAL,
)
"""Errors that are not worth retrying. Others may be transient, as on a network file system."""

_SCALES = (8, 4, 2)
"""Factors by which libjpeg can reduce the sides of an image while it decodes it."""
_AS_SHOWN = Pixels()
_DAMAGED = (
    *(OSError, SyntaxError, ValueError, EOFError, LookupError, TypeError, ArithmeticError),
    *(struct.error, zlib.error, Image.DecompressionBombError),
)
"""The exceptions that Pillow is known to raise for corrupted files."""


class BadImageError(DataError):
    """Raised when a file is readable but is not a valid, complete image."""


def read_file(path: str, offset: int = 0, size: int = -1) -> bytes:
    """Read a file or a byte range, retrying transient I/O errors for up to `PATIENCE_SECONDS`.

    Raises:
        DataError: the file cannot be read.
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
    """Decode `content` if it is a valid high-bit-depth image, and return None otherwise."""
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
    """Decode the bytes of an image file into an RGB array, cropped and resized to `size`.

    Args:
        name: the file name for error messages.
        size: the output height and width, or None to keep the original size.
        part: returns the crop box. The default is the largest center crop.

    Raises:
        BadImageError: the file is truncated, or is not an image.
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
    """Load an image file, center-cropped and resized to `sample_shape` (C, H, W) as in validation.

    Returns:
        An array of shape (1, H, W, C), where C is 1 (grayscale) or 3 (RGB).

    Raises:
        BadImageError: the file is truncated, or is not an image.
        DataError: the file cannot be read.
    """
    channels, height, width = sample_shape
    content = read_file(path)
    with warnings.catch_warnings():
        # Pillow warns about large images and unusual files, but still decodes them.
        warnings.simplefilter("ignore")
        image = decode(content, path, (height, width), pixels=pixels)
    # Copy the image, because Pillow's buffer is read-only.
    array = np.array(image if channels == 3 else Image.fromarray(image).convert("L"))
    return array.reshape(1, height, width, channels)


def to_picture(image: Images) -> Image.Image:
    """Convert a grayscale or RGB array of shape (H, W, C) to a PIL image."""
    return Image.fromarray(image[..., 0] if image.shape[-1] == 1 else image)


def resize_part(image: Images, box: Box, size: Size) -> Images:
    """Crop an image array (H, W, C) to `box`, and resize it to `size` with antialiasing."""
    return np.asarray(_resized(to_picture(image), box, (size[1], size[0]))).reshape(*size, -1)


def _resized(picture: Image.Image, box: Box, size: tuple[int, int]) -> Image.Image:
    return picture.resize(size, Image.Resampling.BILINEAR, box=box)


def _middle(image: tuple[int, int], size: tuple[int, int]) -> Box:
    """Return the largest center crop box with the aspect ratio of `size`. Both sizes are (W, H)."""
    width, height = image
    # Compare integers and divide last. With a rounded ratio, the box could exceed the image by a
    # rounding error, which Pillow rejects.
    wide, tall = width * size[1], height * size[0]
    if wide > tall:
        width_used, height_used = tall / size[1], float(height)
    else:
        width_used, height_used = float(width), wide / size[0]
    left, top = (width - width_used) / 2, (height - height_used) / 2
    return left, top, left + width_used, top + height_used


def _reduce(image: Image.Image, box: Box, size: tuple[int, int]) -> Box:
    """Enable reduced-resolution JPEG decoding if possible, and return `box` scaled to match.

    A JPEG is decoded at the smallest libjpeg scale at which `box` is still at least `size` (W, H).
    libjpeg then computes the mean of each square of pixels from fewer coefficients. This speeds up
    both decoding and resizing, and changes pixel values by only 1 or 2 out of 255.
    """
    wide, tall = (box[2] - box[0]) / size[0], (box[3] - box[1]) / size[1]
    scale = next((scale for scale in _SCALES if min(wide, tall) >= scale), 1)
    if scale > 1 and image.format == "JPEG":
        # Pillow picks the smallest scale that is at least as large as the requested size.
        image.draft("RGB", (image.width // scale, image.height // scale))
        box = (box[0] / scale, box[1] / scale, box[2] / scale, box[3] / scale)
    return box
