"""Mixup and cutmix augmentation, which blend pairs of training images and their targets.

    mixup     x = round(s x1 + (1 - s) x2)
    cutmix    x = x2 inside a box and x1 outside; s becomes the share of the area outside
    both      y = s onehot(y1) + (1 - s) onehot(y2)

s (`share`) is drawn from Beta(alpha, alpha). Mixup: Zhang et al. 2017, arXiv 1710.09412. Cutmix:
Yun et al. 2019, arXiv 1905.04899; its box has the sides sqrt(1 - s) H and sqrt(1 - s) W, may have
any pixel as its center, and is clipped at the borders.

The papers mix a batch with a permutation of itself. Arignote instead picks each sample's partner
from the whole training set, based on (seed, epoch, index), so n workers see the same data as one
worker with n times the batch size. Do not change the order of the random draws, because resumed
runs depend on it.
"""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

from arignote.config.augment_options import Mix
from arignote.data.decode import Images
from arignote.data.draws import Draws, sample_bits
from arignote.data.images import ImageDataset
from arignote.data.sharding import Indices
from arignote.data.stages import stage


def symmetric_beta(u: float, v: float, alpha: float) -> float:
    """Transform two uniform samples from [0, 1) into a sample from Beta(alpha, alpha).

    The formula is from Devroye 1996, "Random variate generation in one line of code". Unlike
    NumPy's generators, it gives the same numbers with every version of NumPy.
    """
    w, c = u ** (1 / alpha), math.cos(2 * math.pi * v)
    # The divisor is positive, because the cosine of a float is never exactly 0.
    return 0.5 + 0.5 * c * math.sqrt(1 - w) / math.sqrt(w + c * c * (1 - w))


def mixup_(image: Images, other: Images, share: float) -> None:
    """Blend `other` into the uint8 `image` in place, giving `image` the weight `share`."""
    image[:] = np.rint(image * np.float32(share) + other * np.float32(1 - share))


def cutmix_(image: Images, other: Images, share: float, draws: Draws) -> float:
    """Paste a random box from `other` into `image`; return the fraction of `image` left intact."""
    box = []
    for side in image.shape[:2]:
        length = math.floor(side * math.sqrt(1 - share))
        first = math.floor(side * draws.uniform(0, 1)) - length // 2
        box.append(slice(max(first, 0), first + length))
    patch = other[tuple(box)]
    image[tuple(box)] = patch
    return 1 - patch.size / image.size


def load_mixed(
    dataset: ImageDataset,
    mix: Mix,
    indices: Indices,
    images: Images,
    targets: npt.NDArray[np.float32],
    *,
    seed: int,
    epoch: int,
) -> None:
    """Load mixup or cutmix samples into `images` (N, H, W, C) and soft `targets` (N, classes).

    Raises:
        DataError: an image or its partner cannot be read.
    """
    all_draws = [Draws(own, "mix") for own in sample_bits(indices, seed=seed, epoch=epoch).tolist()]
    partners = np.array([draws.below(dataset.train_size) for draws in all_draws], np.int64)
    others, shares = np.empty_like(images), np.empty(len(indices))
    dataset.load_images("train", indices, images, seed=seed, epoch=epoch)
    dataset.load_images("train", partners, others, seed=seed, epoch=epoch)
    with stage("augment"):
        for place, draws in enumerate(all_draws):
            share = symmetric_beta(draws.uniform(0, 1), draws.uniform(0, 1), mix.alpha)
            if mix.name == "mixup":
                mixup_(images[place], others[place], share)
            else:
                share = cutmix_(images[place], others[place], share, draws)
            shares[place] = share
        places = np.arange(len(indices))
        targets[:] = 0
        targets[places, dataset.labels("train", indices)] = shares
        # Add instead of assigning, because both images may have the same class.
        targets[places, dataset.labels("train", partners)] += 1 - shares
