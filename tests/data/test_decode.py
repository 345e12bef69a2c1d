"""Image files as samples; JPEGs at smaller scales."""

from __future__ import annotations

import errno
import io
import os
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageFilter, ImageOps
from PIL.JpegImagePlugin import JpegImageFile

from arignote.base.errors import DataError
from arignote.data import decode as module
from arignote.data.decode import BadImageError, decode, decode_like, read_file


def picture(width, height):
    """Horizontal red, vertical green."""
    across, down = np.meshgrid(np.arange(width), np.arange(height))
    return np.stack([across * 5, down * 5, np.full_like(down, 9)], axis=2).astype(np.uint8)


def encoded(image, kind="JPEG", **options):
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


@pytest.mark.parametrize("suffix", ["png", "tiff", "webp"])
def test_formats(tmp_path, suffix):
    Image.new("RGB", (7, 5), (8, 16, 32)).save(tmp_path / f"a.{suffix}", lossless=True)
    array = decode_like(str(tmp_path / f"a.{suffix}"), (3, 5, 7))
    assert (array.shape, array.dtype, array.flags.writeable) == ((1, 5, 7, 3), np.uint8, True)
    assert (array == (8, 16, 32)).all()


def test_an_image_of_another_shape_covers_the_sample_and_keeps_the_middle(tmp_path):
    Image.fromarray(picture(41, 9)).save(tmp_path / "a.png")
    array = decode_like(str(tmp_path / "a.png"), (3, 9, 9))
    # 41 across: the middle 9 are columns 16 to 24.
    assert np.array_equal(array[0], picture(41, 9)[:, 16:25])


def test_gray_samples(tmp_path):
    Image.new("RGB", (8, 8), (255, 0, 0)).save(tmp_path / "red.png")
    # ITU-R 601-2: 0.299 R.
    assert (decode_like(str(tmp_path / "red.png"), (1, 8, 8)) == 76).all()


@pytest.mark.parametrize("order", ["<", ">"])
def test_16_bits_in_either_order_of_bytes(order):
    values = np.array([[0, 128 * 256], [255 * 256, 7 * 256 + 200]], f"{order}u2")
    found = decode(encoded(Image.fromarray(values), "TIFF"), "a", None)
    assert np.array_equal(found[..., 0], [[0, 128], [255, 7]])


def test_a_large_picture_is_decoded_without_a_warning(tmp_path, monkeypatch):
    Image.new("1", (12, 12), 1).save(tmp_path / "large.png")
    # Above it Pillow warns, above twice as much it refuses.
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 100)
    assert (decode_like(str(tmp_path / "large.png"), (1, 8, 8)) == 255).all()


def test_files_that_hold_no_image():
    content = encoded(Image.fromarray(picture(64, 64)), "PNG")
    with pytest.raises(BadImageError, match=r"a is corrupted"):
        decode(content[: len(content) // 2], "a", None)
    # Pillow would start Ghostscript for it.
    script = b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 9 9\n%%EndComments\nshowpage\n%%EOF\n"
    for content in (b"none", script):
        with pytest.raises(BadImageError, match=r"a is not an image that Pillow can read"):
            decode(content, "a", None)


@pytest.mark.parametrize("size", [(301, 491), (333, 77), (49, 1), (3, 107)])
def test_without_size_an_image_stays_as_it_is(size):
    """Also if the ratio of its sides is no round number."""
    content = encoded(Image.fromarray(picture(*size)), "PNG")
    assert np.array_equal(decode(content, "a", None), picture(*size))


# JPEGs at smaller scales


def photo(width, height):
    """Large shapes and fine grain, as photographs have them."""
    rng = np.random.default_rng(0)
    shapes = Image.fromarray(rng.integers(0, 256, (9, 9, 3), dtype=np.uint8))
    grain = Image.fromarray(rng.integers(0, 256, (height, width, 3), dtype=np.uint8))
    shapes = shapes.resize((width, height), Image.Resampling.BICUBIC)
    return Image.blend(shapes, grain.filter(ImageFilter.GaussianBlur(1)), 0.2)


def fully(content, box=None):
    """At full scale, by Pillow alone."""
    image = Image.open(io.BytesIO(content)).convert("RGB")
    if box is None:
        return np.asarray(ImageOps.fit(image, (32, 32), Image.Resampling.BILINEAR))
    return np.asarray(image.resize((32, 32), Image.Resampling.BILINEAR, box=box))


def difference(one, other):
    """Mean absolute, of 255."""
    assert one.shape == other.shape
    return np.abs(one.astype(int) - other).mean()


@pytest.fixture
def decoded_sizes(monkeypatch):
    """The sizes (W, H) that Pillow was asked to decode at."""
    sizes, draft = [], JpegImageFile.draft

    def spy(self, mode, size):
        result = draft(self, mode, size)
        sizes.append(self.size)
        return result

    monkeypatch.setattr(JpegImageFile, "draft", spy)
    return sizes


@pytest.mark.parametrize(
    ("width", "height", "scale"),
    [(63, 90, 1), (65, 64, 2), (127, 400, 2), (129, 131, 4), (255, 256, 4), (999, 700, 8)],
)
def test_the_smallest_scale_that_covers_the_sample(decoded_sizes, width, height, scale):
    content = encoded(photo(width, height), quality=90)
    found = decode(content, "a", (32, 32))
    if scale == 1:
        assert decoded_sizes == []
        np.testing.assert_array_equal(found, fully(content))
        return
    assert decoded_sizes == [(-(-width // scale), -(-height // scale))]
    # The mean of squares is a sharper filter than the triangle of a bilinear resize, which shows
    # where shapes are as small as these.
    assert difference(found, fully(content)) < 4


@pytest.mark.parametrize(
    "options", [{"mode": "L"}, {"mode": "CMYK"}, {"progressive": True}], ids=str
)
def test_other_kinds_of_jpeg_at_a_smaller_scale(decoded_sizes, options):
    image = photo(300, 200).convert(options.get("mode", "RGB"))
    content = encoded(image, quality=90, progressive="progressive" in options)
    assert difference(decode(content, "a", (32, 32)), fully(content)) < 2
    assert decoded_sizes == [(75, 50)]
    with pytest.raises(BadImageError, match=r"a is corrupted \(.*truncated"):
        decode(content[: len(content) // 2], "a", (32, 32))


@pytest.mark.parametrize(
    ("box", "scale"), [((101, 57, 164, 190), 1), ((101, 57, 165, 190), 2), ((1, 0, 301, 257), 8)]
)
def test_a_part_is_cut_out_at_the_resolution_of_the_file(decoded_sizes, box, scale):
    content = encoded(photo(301, 257), quality=90)
    found = decode(content, "a", (32, 32), lambda width, height: box)
    assert decoded_sizes == ([] if scale == 1 else [(-(-301 // scale), -(-257 // scale))])
    assert difference(found, fully(content, box)) < (2 if scale > 1 else 1e-9)


# Storage that fails for a moment, or for good


def test_reading_is_tried_again_for_a_while(tmp_path, monkeypatch):
    pauses, left, open_file, clock = [], [], Path.open, module.time.monotonic

    def fails_first(path, mode):
        if left:
            number = left.pop()
            raise OSError(number, os.strerror(number))
        return open_file(path, mode)

    monkeypatch.setattr(Path, "open", fails_first)
    monkeypatch.setattr(module.time, "sleep", pauses.append)
    monkeypatch.setattr(module.time, "monotonic", lambda: clock() + sum(pauses))
    (tmp_path / "a").write_bytes(b"content")
    left[:] = [errno.ESTALE] * 3
    assert read_file(str(tmp_path / "a")) == b"content"
    assert pauses == [0.1, 0.2, 0.4]
    left[:] = [errno.EIO] * 1000
    with pytest.raises(DataError, match=r"read .* \(Input/output error\), .* retrying for 20 s"):
        read_file(str(tmp_path / "a"))
    assert 15 < sum(pauses) <= 21
    del pauses[:]
    left[:] = [errno.EACCES]
    with pytest.raises(DataError, match=r"cannot read .*/a \(Permission denied\)\. Make sure"):
        read_file(str(tmp_path / "a"))
    assert pauses == []
