"""Convert images to 8-bit RGB, handling EXIF orientation, transparency and high bit depths."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache

import numpy as np
from PIL import Image

from arignote.base.log import logger

DEEP_MODES = ("I", "I;16", "I;16B", "I;16L", "I;16N", "F")
"""The Pillow modes with more than 256 levels, which Pillow's RGB conversion would clip at 255."""
_DEPTHS = (8, 10, 12, 14, 16)
_ORIENTATION = 0x0112
_TURNS = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
_NEARLY_WHITE = 240
_NO_DATA = -9999
"""Geographic rasters mark missing pixels with this value or a lower one."""


@dataclass(frozen=True)
class Pixels:
    """Settings and methods for converting decoded images to 8-bit RGB."""

    reader: int = 2
    """Version 1 ignores orientation and transparency, and keeps the high byte of 16 bits."""
    levels: tuple[float, ...] = ()
    """The black and white levels of high-bit-depth images. If empty, they are found per image."""

    def orientation(self, image: Image.Image) -> int:
        """Return the image's EXIF orientation (1 to 8). Values above 4 swap width and height."""
        if self.reader == 1:
            return 1
        if image.format == "TIFF":
            image.load()  # Pillow rotates TIFF images on load, and then removes the tag.
        try:
            found = image.getexif().get(_ORIENTATION)
        except SyntaxError, ValueError, UserWarning, struct.error:
            return 1  # Viewers ignore a damaged tag too.
        return int(found) if found in _TURNS else 1

    def rgb(self, image: Image.Image, orientation: int) -> Image.Image:
        """Convert an image to 8-bit RGB, and apply its EXIF orientation."""
        if self.reader == 1:
            return _first_rgb(image)
        if image.mode in DEEP_MODES:
            image = self._with_256_levels(image)
        elif image.has_transparency_data:
            image = _on_background(image.convert("RGBA"))
        image = image.convert("RGB")
        return image.transpose(_TURNS[orientation]) if orientation > 1 else image

    def _with_256_levels(self, image: Image.Image) -> Image.Image:
        black, white = self.levels or find_levels([image])
        values = np.nan_to_num(np.asarray(image, np.float64), nan=black, posinf=white, neginf=black)
        if values.max() > white + (white - black) / 10:
            _warn_of_clipping(white)
        if image.mode == "F":
            scaled = np.rint((values - black) * (255 / (white - black)))
        else:
            scaled = (values - black) * (256 / (white - black + 1))
        return Image.fromarray(scaled.clip(0, 255).astype(np.uint8))

    @property
    def note(self) -> str:
        """A description of the pixel rescaling for the dataset summary, or "" if there is none."""
        return (
            "pixel values {:g} to {:g} are rescaled to 0 to 255".format(*self.levels)
            if self.levels
            else ""
        )


@cache
def _warn_of_clipping(white: float) -> None:
    logger.warning(
        f"pixel values above {white:g} are clipped to white. To preserve them, set white=N to a "
        "higher value."
    )


def find_levels(images: Iterable[Image.Image]) -> tuple[float, ...]:
    """Infer the pixel values that represent black and white in high-bit-depth images.

    The smallest standard range that covers all values is preferred, because cameras and scanners
    often store 10, 12 or 14 bits in 16-bit files.
    """
    low, high, has_floats = 0.0, 0.0, False
    for image in images:
        values = np.asarray(image)
        values = values[np.isfinite(values) & (values > _NO_DATA)]
        low, high = min(low, float(values.min(initial=0))), max(high, float(values.max(initial=0)))
        has_floats |= image.mode == "F"
    usual = ([1.0] if has_floats else []) + [2.0**depth - 1 for depth in _DEPTHS]
    white = next((level for level in usual if high <= level), math.inf)
    # Floats in a range such as 0 to 3 would keep only a few levels if white were set to 255.
    if low < 0 or math.isinf(white) or (has_floats and 0 < high < white / 4):
        return low, high
    return 0.0, white


def _on_background(image: Image.Image) -> Image.Image:
    """Composite an RGBA image onto white, or onto black if it would be invisible on white."""
    darkest, lightest = image.getchannel("A").getextrema()
    # A fully transparent image means that the program that wrote it left the alpha channel unset.
    if darkest == 255 or lightest == 0:
        return image
    shown = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)
    if darkest != lightest and np.asarray(shown).min() >= _NEARLY_WHITE:
        return Image.alpha_composite(Image.new("RGBA", image.size, "black"), image)
    return shown


def _first_rgb(image: Image.Image) -> Image.Image:
    if image.mode == "P" and "transparency" in image.info:
        # Pillow warns when it drops a palette's transparency in one step.
        image = image.convert("RGBA")
    if image.mode.startswith("I"):
        image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    return image.convert("RGB")
