"""Color jitter, RandAugment, mixup and cutmix, whose samples stored runs depend on."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from arignote.base.errors import UserError
from arignote.config.augment_options import Mix, parse_mix
from arignote.config.settings import Settings
from arignote.data.base import open_data
from arignote.data.images import normalize
from arignote.data.mixing import symmetric_beta
from arignote.data.worker_dataset import dataset_for_worker

RANDOM = "synthetic:3x20x28,10,train=50"


def fed(spec, augment="none", mix="none", normalize="loader"):
    settings = Settings(train={"mix": mix}, loading={"normalize": normalize})
    return dataset_for_worker(open_data(spec, augment), settings)


def fingerprint(batch):
    """A sum that depends on the place of every value. Another draw changes it by about 1."""
    values = batch.double().flatten().numpy()
    return values @ np.cos(np.arange(len(values))) / np.sqrt(batch[0].numel())


@pytest.mark.parametrize(
    ("augment", "mix", "inputs", "targets"),
    [
        ("crop+mirror", "none", -6.545, 0.742),
        ("resized-crop", "none", -0.875, 0.742),
        ("resized-crop:scale=0.5", "none", -0.884, 0.742),
        ("color-jitter", "none", -0.546, 0.742),
        ("mirror+color-jitter:hue=0.3,contrast=0", "none", 5.682, 0.742),
        ("mirror+randaugment:n=3,m=17", "none", 0.509, 0.742),
        ("randaugment:n=3,m=17+mirror", "none", 2.358, 0.742),
        ("crop", "mixup", -3.569, 0.218),
        ("crop", "mixup:alpha=2", -4.114, 0.222),
        ("crop", "cutmix", -8.092, 0.519),
    ],
)
def test_samples_are_those_of_the_first_release(augment, mix, inputs, targets):
    data = fed(RANDOM, augment, mix)
    batch = data.train_batch(np.arange(24), seed=3, epoch=2)
    # Another version of Pillow may round some pixels differently, and 13.1 does so in every blend.
    tolerance = 0.1 if "color-jitter" in augment or "randaugment" in augment else 0.004
    assert fingerprint(batch.inputs) == pytest.approx(inputs, abs=tolerance)
    assert fingerprint(batch.targets) == pytest.approx(targets, abs=0.001)
    alone = data.train_batch(np.array([17]), seed=3, epoch=2)
    assert alone.inputs[0].equal(batch.inputs[17]) and alone.targets[0].equal(batch.targets[17])
    plain = open_data(RANDOM, "none").validation_batch(np.arange(5))
    assert all(map(torch.equal, data.validation_batch(np.arange(5)), plain, strict=False))


@pytest.mark.parametrize("mix", ["mixup:alpha=1", "cutmix"])
def test_targets_are_the_shares_of_the_pixels(mix, tmp_path):
    # All pixels of an image are 80 times its label.
    labels = np.arange(60) % 4
    for split in ("train", "test"):
        np.save(tmp_path / f"y_{split}.npy", labels)
        np.save(tmp_path / f"x_{split}.npy", np.tile(80 * labels, (9, 13, 1)).T.astype(np.uint8))
    spec, indices = f"npy:{tmp_path}", np.arange(60)
    pixels, targets = fed(spec, mix=mix, normalize="device").train_batch(indices, seed=1, epoch=0)
    assert (targets.dtype, targets.shape) == (torch.float32, (60, 4))
    assert targets.sum(1).tolist() == pytest.approx([1] * 60)
    assert (targets.count_nonzero(1) == 2).sum() > 30
    means = pixels.float().mean((1, 2, 3)).tolist()
    expected = (targets @ (80 * torch.arange(4.0))).tolist()
    assert means == pytest.approx(expected, abs=1e-3 if mix == "cutmix" else 0.501)
    data, normalized = open_data(spec, "none"), np.empty((60, 1, 13, 9), np.float32)
    normalize(pixels.numpy(), data.mean, data.deviation, normalized)
    assert np.array_equal(fed(spec, mix=mix).train_batch(indices, seed=1, epoch=0)[0], normalized)


@pytest.mark.parametrize("alpha", [0.2, 1, 5])
def test_shares_have_the_moments_of_the_beta_distribution(alpha):
    grid = (np.arange(100) + 0.5) / 100
    shares = np.array([symmetric_beta(u, v, alpha) for u in grid for v in grid])
    assert shares.mean() == pytest.approx(0.5)
    assert shares.var() == pytest.approx(1 / (8 * alpha + 4), rel=0.01)


def test_gray_images_have_no_saturation_and_no_hue():
    batches = [
        fed("synthetic:1x8x8,10", augment).train_batch(np.arange(9), seed=0, epoch=0).inputs
        for augment in ("none", "color-jitter:brightness=0,contrast=0,hue=0.5", "color-jitter")
    ]
    assert batches[0].equal(batches[1]) and not batches[0].equal(batches[2])


def test_refusals(tmp_path):
    assert parse_mix("cutmix") == Mix("cutmix", 1.0)
    with pytest.raises(UserError, match=r"unknown mix 'mixpu': did you mean 'mixup'"):
        parse_mix("mixpu")
    with pytest.raises(UserError, match=r"mixup: alpha: got '0', input should be greater than 0"):
        parse_mix("mixup:alpha=0")
    with pytest.raises(UserError, match=r"randaugment requires images with 1 or 3 channels, .* 5"):
        open_data("synthetic:5x8x8,10", "randaugment")
    (tmp_path / "text").write_text("abc" * 999)
    with pytest.raises(UserError, match=r"train.mix=mixup works only .* default value, 'none'"):
        fed(f"text:{tmp_path / 'text'}", mix="mixup")
