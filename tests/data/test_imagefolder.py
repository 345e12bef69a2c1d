"""`imagefolder`: which files are found, how they are decoded, and what is wrong with them."""

from __future__ import annotations

import shutil

import numpy as np
import pytest
from PIL import Image

from arignote.base.errors import DataError
from arignote.data import images
from arignote.data.augment import random_part
from arignote.data.base import open_data
from arignote.data.draws import sample_bits


def write_image(path, color, size=(8, 8)):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.new("RGB", size, color).save(path)


@pytest.fixture
def folder(tmp_path):
    """Two classes; the red value of a training image is its place in the order of files."""
    for place, name in enumerate(["cat/a.png", "cat/b.PNG", "cat/c.png", "dog/a.png", "dog/b.png"]):
        write_image(tmp_path / "train" / name, (place * 10, 0, 0))
    write_image(tmp_path / "test" / "dog" / "x.png", (200, 0, 0))
    return tmp_path


def pixels(data, *indices, **when):
    out = np.empty((len(indices), *data.sample_shape[1:], 3), np.uint8)
    data.load_images("train", np.array(indices), out, **when)
    return out


def test_classes_and_files_are_sorted(folder):
    (folder / "train" / "notes.txt").touch()
    (folder / "train" / "cat" / "notes.txt").touch()
    (folder / "train" / "cat" / "._a.png").touch()
    (folder / "train" / ".cache").mkdir()
    data = open_data(f"imagefolder:{folder}", "none")
    assert data.classes == ("cat", "dog")
    assert (data.train_size, data.validation_size, data.sample_shape) == (5, 1, (3, 8, 8))
    assert pixels(data, *range(5))[:, 0, 0, 0].tolist() == [0, 10, 20, 30, 40]
    assert data.train_batch(np.arange(5), seed=0, epoch=0).targets.tolist() == [0, 0, 0, 1, 1]
    assert data.validation_batch(np.arange(1)).targets.tolist() == [1]
    for name in ("a.jpg", "b.JPEG", "c.Jpg"):
        write_image(folder / "val" / "cat" / name, (0, 0, 0))
    assert open_data(f"imagefolder:{folder}", "none").validation_size == 3


@pytest.mark.parametrize("mode", ["L", "RGBA", "P", "1", "LA", "CMYK", "I;16", "transparent"])
def test_every_mode_becomes_rgb(folder, mode):
    path = folder / "train" / "cat" / ("d.jpg" if mode == "CMYK" else "d.png")
    if mode == "transparent":
        image = Image.new("P", (8, 8))
        image.putpalette([255, 255, 255] * 256)
        image.save(path, transparency=bytes([0, 128]))
    elif mode == "I;16":
        Image.fromarray(np.full((8, 8), 0xFF00, np.uint16)).save(path)
    else:
        Image.new("RGB", (8, 8), (255, 255, 255)).convert(mode).save(path)
    assert (pixels(open_data(f"imagefolder:{folder}", "none"), 3) == 255).all()


def test_size_resizes_the_shorter_side_and_keeps_the_middle(folder):
    wide = np.zeros((20, 60, 3), np.uint8)
    wide[:, 20:40] = 255
    Image.fromarray(wide).save(folder / "train" / "cat" / "d.png")
    data = open_data(f"imagefolder:{folder},size=10", "none")
    assert data.sample_shape == (3, 10, 10)
    assert (pixels(data, 3)[0, :, 1:-1] == 255).all()
    with pytest.raises(
        DataError, match=r"d.png is 60x20 pixels, but the first image is 8x8.*size=N "
    ):
        pixels(open_data(f"imagefolder:{folder}", "none"), 3)


def test_images_are_kept_if_they_fit(folder, monkeypatch):
    kept = open_data(f"imagefolder:{folder}", "none")
    expected = pixels(kept, 4, 0, 4)
    others = [open_data(f"imagefolder:{folder},keep=false", "none")]
    monkeypatch.setattr(images, "_KEPT_BYTES", 5 * 8 * 8 * 3 - 1)
    others.append(open_data(f"imagefolder:{folder}", "none"))
    for data in others:
        np.testing.assert_array_equal(pixels(data, 4, 0, 4), expected)
    shutil.rmtree(folder / "train")
    np.testing.assert_array_equal(pixels(kept, 4, 0, 4), expected)
    for data in others:
        with pytest.raises(DataError, match=r"cannot read .*dog/a.png \(No such file.*readable"):
            pixels(data, 3)


def test_a_resized_crop_is_cut_out_of_the_file(folder):
    sizes = [(64, 40), (33, 90), (20, 20), (50, 51), (40, 30)]
    files = sorted((folder / "train").rglob("*.*"))
    for file, (width, height) in zip(files, sizes, strict=True):
        noise = np.random.default_rng(width).integers(0, 256, (height, width, 3), dtype=np.uint8)
        Image.fromarray(noise).save(file)
    data = open_data(f"imagefolder:{folder},size=16", "resized-crop+mirror")
    indices = (4, 1, 0, 2, 3, 1)
    found = pixels(data, *indices, seed=5, epoch=2)
    bits = sample_bits(np.array(indices), seed=5, epoch=2).tolist()
    for index, own, sample in zip(indices, bits, found, strict=True):
        with Image.open(files[index]) as image:
            box = random_part(*image.size, own)
            part = np.asarray(image.resize((16, 16), Image.Resampling.BILINEAR, box=box))
        np.testing.assert_array_equal(sample, part[:, ::-1] if own >> 63 else part)


# What is wrong


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "is not an image that Pillow can read"),
        (b"<html>not found</html>", "is not an image that Pillow can read"),
        (None, r"is corrupted \(.*truncated.*\)"),
    ],
)
def test_bad_images_are_named(folder, content, reason):
    noise = np.random.default_rng(0).integers(0, 256, (64, 64, 3), dtype=np.uint8)
    path = folder / "train" / "cat" / "bad.jpg"
    Image.fromarray(noise).save(path)
    path.write_bytes(path.read_bytes()[:-2000] if content is None else content)
    message = rf"cat/bad.jpg {reason}\. Replace .* `arignote prepare --skip-bad` .* skip_bad=true"
    with pytest.raises(DataError, match=message):
        open_data(f"imagefolder:{folder}", "none")


def test_folders_that_cannot_be_listed(folder, monkeypatch):
    def refuse(path):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("os.scandir", refuse)
    with pytest.raises(DataError, match=r"cannot list .* \(Permission denied\)\. Make"):
        open_data(f"imagefolder:{folder}", "none")


def test_missing_and_unexpected_folders(folder):
    def check(message):
        with pytest.raises(DataError, match=message):
            open_data(f"imagefolder:{folder}", "none")

    write_image(folder / "test" / "dogs" / "a.png", (0, 0, 0))
    check(r"test: unknown class 'dogs': did you mean 'dog'\?")
    (folder / "train" / "dogs").mkdir()
    check(r"train/dogs contains no .jpg, .jpeg, .png, ... files\. Add some")
    shutil.rmtree(folder / "test")
    check(r"has no subdirectory named val or validation or test \(expected .*/val/CLASS")
    shutil.rmtree(folder / "train")
    check(r"has no subdirectory named train \(expected .*/train/CLASS")
    (folder / "train").mkdir()
    (folder / "test").mkdir()
    check(r"train contains no class directories \(expected")
