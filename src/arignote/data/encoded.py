"""Build an image dataset from encoded image files in directories, tar archives or tables."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace

from PIL.Image import Image

from arignote.config.augment_options import parse_augment
from arignote.config.settings import Count
from arignote.config.spec import NonNegative
from arignote.data.base import ReaderOptions, Split
from arignote.data.decode import deep_image
from arignote.data.images import STATISTICS_IMAGES, EncodedImages, ImageDataset, ImageFiles
from arignote.data.labels import Labels
from arignote.data.pixels import Pixels, find_levels
from arignote.data.reading import Reading, describe

SUFFIXES = (
    *(".jpg", ".jpeg", ".png", ".bmp", ".tif", ".tiff", ".webp", ".ppm", ".pgm"),  # torchvision's
    *(".gif", ".jfif", ".jpe", ".pbm", ".pnm", ".avif"),
)
_PROBES = 16
"""The number of images to inspect when checking for high-bit-depth images."""


def image_suffixes(reader: int) -> tuple[str, ...]:
    """Return the image file extensions that the given version of the dataset reader accepts."""
    return SUFFIXES if reader > 1 else SUFFIXES[:3]


class ImageOptions(ReaderOptions):
    """Dataset options that control how images are decoded and resized."""

    size: Count = 0
    """Resize and center-crop images to this side length; 0 keeps the original size."""
    white: NonNegative = 0.0
    """The value of white in 16-bit or float images; 0 infers it from the training images."""


@dataclass
class EncodedSplits:
    """Labeled image files for training and for validation."""

    files: dict[Split, ImageFiles]
    labels: dict[Split, Labels]
    classes: tuple[str, ...]
    reading: Reading = Reading()  # noqa: RUF009 - it is frozen

    def describe(self) -> str:
        """Return a one-line summary of the dataset's sizes, sources and classes."""
        sizes = {f"{split}_size": len(files) for split, files in self.files.items()}
        facts = {"sample_name": "images", "classes": self.classes, "reading": self.reading}
        return str(describe(SimpleNamespace(**sizes, **facts))["message"])

    def find_pixels(self, reader: int, white: float = 0.0) -> Pixels:
        """Return the settings for converting the images to 8-bit RGB.

        All high-bit-depth images share the same black and white levels. Unless `white` is given,
        the levels are inferred from a sample of the training images.
        """
        if reader == 1 or white:
            return Pixels(reader, (0.0, white) if reader > 1 else ())
        files = self.files["train"]

        def deep_images(most: int) -> Iterator[Image]:
            count = min(most, len(files))
            contents = (files.read(place * len(files) // count) for place in range(count))
            return filter(None, map(deep_image, contents))

        is_deep = any(deep_images(_PROBES))
        return Pixels(reader, find_levels(deep_images(STATISTICS_IMAGES)) if is_deep else ())

    def open(self, options: ImageOptions, *, augment: str, keep: bool = True) -> ImageDataset:
        """Create an `ImageDataset` from the files. `keep` allows caching decoded images in memory.

        Raises:
            DataError: the first image is corrupted.
            UserError: `augment` is invalid.
        """
        # Resized crops are decoded from the files in every epoch.
        kept = {"train": parse_augment(augment).crop != "resized-crop", "validation": True}
        pixels = self.find_pixels(options.reader, options.white)
        images = {
            split: EncodedImages(files, size=options.size, keep=keep and kept[split], pixels=pixels)
            for split, files in self.files.items()
        }
        dataset = ImageDataset(images, self.labels, self.classes, augment=augment)
        dataset.reading, dataset.pixel_levels = self.reading.noting(pixels.note), pixels.levels
        return dataset
