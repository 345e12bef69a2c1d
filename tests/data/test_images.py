"""Images as samples: augmentation, the user's functions, normalization."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from PIL import Image

from arignote.base.errors import UserError
from arignote.config.augment_options import Augment, parse_augment
from arignote.data.augment import random_part
from arignote.data.base import open_data
from arignote.data.draws import sample_bits
from arignote.data.images import ImageDataset, normalize

INDICES = np.arange(200)


def noise(count, *shape):
    return np.random.default_rng(count).integers(0, 256, (count, *shape), dtype=np.uint8)


def dataset(images, augment="none", size=0):
    labels = np.zeros(len(images), np.uint8)
    return ImageDataset(
        {"train": images, "validation": images},
        {"train": labels, "validation": labels},
        ("only",),
        augment=augment,
        size=size,
    )


def loaded(data, split="train", indices=INDICES, **when):
    channels, height, width = data.sample_shape
    out = np.empty((len(indices), height, width, channels), np.uint8)
    data.load_images(split, indices, out, **when)
    return out


def places(whole, part):
    """All (y, x, mirrored) at which `part` is a window of `whole`."""
    height, width = part.shape[:2]
    windows = np.lib.stride_tricks.sliding_window_view(whole, (height, width), (0, 1))
    windows = windows.transpose(0, 1, 3, 4, 2)
    return [
        (int(y), int(x), mirrored)
        for mirrored, wanted in enumerate((part, part[:, ::-1]))
        for y, x in np.argwhere((windows == wanted).all((2, 3, 4)))
    ]


@pytest.mark.parametrize("channels", [1, 3])
def test_crop_with_reflected_borders(channels):
    images = noise(200, 16, 8, channels)
    padded = np.pad(images, ((0, 0), (2, 2), (1, 1), (0, 0)), "reflect")
    found = loaded(dataset(images, "crop+mirror"))
    seen = {places(whole, part)[0] for whole, part in zip(padded, found, strict=True)}
    assert seen == {(y, x, mirrored) for y in range(5) for x in range(3) for mirrored in (0, 1)}


@pytest.mark.parametrize("side", [10, 100])
def test_a_smaller_sample_is_a_window_of_the_image(side):
    images = noise(200, side, side, 3)
    found = loaded(dataset(images, "crop+mirror", size=side - 2))
    seen = {places(*pair)[0] for pair in zip(images, found, strict=True)}
    assert seen == {(y, x, mirrored) for y in range(3) for x in range(3) for mirrored in (0, 1)}
    for augment, split in (("none", "train"), ("crop+mirror", "validation")):
        found = loaded(dataset(images, augment, side - 2), split)
        np.testing.assert_array_equal(found, images[:, 1:-1, 1:-1])
    with pytest.raises(UserError, match=f"size={side + 1} is larger .* are {side}x{side}"):
        dataset(images, size=side + 1)


def test_resized_crop_covers_all_areas_and_ratios():
    # A pixel's value is its column, or its row, so that its box can be read off the sample.
    rows, columns = np.mgrid[:240, :240].astype(np.uint8)
    image = np.stack([columns, rows, rows], axis=-1)
    data = dataset(np.broadcast_to(image, (200, *image.shape)), "resized-crop", size=24)
    found = loaded(data).astype(float)
    # Half a resized pixel is missing at each end.
    width, height = (np.ptp(found[..., c], axis=(1, 2)) * 24 / 23 for c in (0, 1))
    areas, ratios = width * height / 240**2, width / height
    assert 0.06 < areas.min() < 0.15
    assert 0.85 < areas.max() < 1.05
    assert 0.7 < ratios.min() < 0.8
    assert 1.25 < ratios.max() < 1.4


def test_a_resized_crop_is_what_pillow_gives():
    images = noise(3, 50, 40, 3)
    data, indices = dataset(images, "resized-crop+mirror"), np.arange(3)
    found = loaded(data, indices=indices, seed=5, epoch=2)
    for index, bits in enumerate(sample_bits(indices, seed=5, epoch=2).tolist()):
        picture = Image.fromarray(images[index])
        box = random_part(40, 50, bits)
        expected = np.asarray(picture.resize((40, 50), Image.Resampling.BILINEAR, box=box))
        expected = expected[:, ::-1] if bits >> 63 else expected
        np.testing.assert_array_equal(found[index], expected)


# Functions of the user


FUNCTIONS = """
import random
import numpy as np
from PIL import Image

def invert(image):
    return 255 - image

def grain(image):
    image[:] = np.random.randint(256) + random.randint(0, 0)
    return Image.fromarray(image.squeeze())

def broken(image):
    return image / 255

constant = 3
"""


@pytest.fixture
def functions(tmp_path):
    (tmp_path / "own_transforms.py").write_text(FUNCTIONS)
    return f"{tmp_path}/own_transforms.py"


@pytest.mark.parametrize("channels", [1, 3])
def test_functions_come_last_and_draw_the_numbers_of_their_sample(functions, channels):
    images = noise(20, 8, 8, channels)
    indices = np.arange(20)
    plain = loaded(dataset(images, "mirror"), indices=indices)
    inverted = dataset(images, f"mirror+{functions}:invert")
    np.testing.assert_array_equal(loaded(inverted, indices=indices), 255 - plain)
    np.testing.assert_array_equal(loaded(inverted, "validation", indices), images)
    data = dataset(images, f"{functions}:grain")
    np.random.seed(7)
    before = np.random.get_state()[1].copy()
    found = loaded(data, indices=indices, seed=1, epoch=2)
    np.testing.assert_array_equal(np.random.get_state()[1], before)
    assert len(np.unique(found)) > 10
    np.testing.assert_array_equal(loaded(data, indices=indices[3:5], seed=1, epoch=2), found[3:5])
    assert (loaded(data, indices=indices, seed=1, epoch=3) != found).any()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("broken", r"broken returned float64 of shape \(8, 8, 3\), but it must return an image"),
        ("missing", r"cannot import .*missing: AttributeError: "),
        ("constant", r"constant must be a function that takes an image"),
    ],
)
def test_functions_that_do_not_fit(functions, name, message):
    data = dataset(noise(4, 8, 8, 3), f"{functions}:{name}")
    with pytest.raises(UserError, match=message):
        loaded(data, indices=np.arange(4))


def test_a_missing_file_is_reported_when_the_data_is_opened():
    with pytest.raises(UserError, match=r"the augmentation file 'gone.py'\. Check the path"):
        open_data("digits", "gone.py:blur")


# `train.augment`


def test_steps():
    assert parse_augment("none") == Augment()
    assert parse_augment("mirror+crop") == Augment("crop", True)
    assert parse_augment("resized-crop+a.py:f+b.c:g") == Augment(
        "resized-crop", False, ("a.py:f", "b.c:g")
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("crop+miror", r"unknown augmentation 'miror': did you mean 'mirror'\?.*own function"),
        ("", "unknown augmentation ''"),
        ("mirror+crop+mirror", r"mirror appears twice\. Remove the duplicate"),
        ("crop+resized-crop", r"crop and resized-crop cannot be combined\. Remove one"),
        ("a.py:f+mirror", r"functions must come after all built-in steps"),
        ("none+mirror", r"none cannot be combined with other steps"),
        ("randaugment+crop", r"crop must be the first step"),
        ("randaugment:m=31", r"augmentation randaugment: m: got '31', input should be less"),
        ("color-jitter:hu=0.1", r"unknown key 'hu': did you mean 'hue'"),
        (
            "color-jitter:0.4",
            r"got '0.4', but expected key=value\. The valid keys are: brightness, ",
        ),
        ("crop:pad=4", r"augmentation crop: unknown key 'pad'"),
    ],
)
def test_wrong_steps(text, message):
    with pytest.raises(UserError, match=message):
        parse_augment(text)


# Normalization


def test_mean_and_deviation_are_exact():
    images = np.stack([np.arange(200), np.full(200, 9)], axis=1).astype(np.uint8)
    data = dataset(images[:, None, None, :])
    inputs = data.train_batch(INDICES, seed=0, epoch=0).inputs
    expected = (np.arange(200) - 99.5) / np.arange(200).std()
    np.testing.assert_allclose(inputs[:, 0, 0, 0], expected, rtol=1e-5, atol=1e-6)
    # A constant channel becomes 0.
    assert (inputs[:, 1] == 0).all()
    np.testing.assert_allclose(data.brightness(inputs)[:, 0, 0, 0], np.arange(200) / 255, atol=1e-6)


def test_the_same_bits_as_torch():
    images = noise(3, 5, 7, 3)
    mean, deviation = (125.3, 0.1, 200.7), (63.1, 1.0, 7.3)
    out = np.empty((3, 3, 5, 7), np.float32)
    normalize(images, mean, deviation, out)
    shift, scale = (torch.tensor(it)[:, None, None] for it in (mean, deviation))
    expected = torch.from_numpy(images).permute(0, 3, 1, 2).float().sub_(shift).div_(scale)
    assert torch.from_numpy(out).equal(expected)
