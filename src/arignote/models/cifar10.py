"""Small networks for 32x32 color images.

These networks have no batch norm, so n workers give the same result as a single worker.
"""

from __future__ import annotations

import torch
from torch import nn

from arignote.models.base import Model
from arignote.models.digits import DigitsMLP
from arignote.models.layers import gaussian, image_shape, side_after


class Cifar10CNN(Model):
    """A CNN with three convolutional and two dense layers (358,346 parameters on CIFAR-10).

    It needs images of at least 8 x 8. It has no default data, since CIFAR-10 is not included.
    """

    defaults = {
        "train.epochs": 12,
        "train.batch_size": 64,
        "train.augment": "mirror",
        "optimizer.learning_rate": 0.05,
        "optimizer.momentum": 0.9,
        "optimizer.nesterov": True,
        "optimizer.weight_decay": 5e-4,
        "optimizer.decay_all": False,
        "schedule.name": "cosine",
        "schedule.scaling": "linear",
        "schedule.reference_batch_size": 128,
    }

    def build(self) -> nn.Module:
        """Build three convolution and pooling stages (32, 64, 128 channels) and two dense layers.

        ReLU is applied after pooling, which gives the same result with a quarter of the work.

        Raises:
            UserError: the samples are not images of at least 8 x 8.
        """
        channels, height, width = image_shape(self.dataset, least=8)
        return nn.Sequential(
            nn.Conv2d(channels, 32, 5, padding=2),
            nn.MaxPool2d(2),
            nn.ReLU(),
            nn.Conv2d(32, 64, 3, padding=1),
            nn.MaxPool2d(2),
            nn.ReLU(),
            nn.Conv2d(64, 128, 3, padding=1),
            nn.MaxPool2d(2),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(128 * (height // 8) * (width // 8), 128),
            nn.ReLU(),
            nn.Linear(128, len(self.dataset.classes)),
        )


class Cifar10Toy(Model):
    """Theano-MPI's small example CNN for CIFAR-10, with 351,946 parameters.

    The model uses the central seven eighths of an image (28 of 32 pixels). Theano-MPI's model crops
    randomly, whereas Arignote leaves random crops to `train.augment`.
    """

    defaults = {
        # All from Theano-MPI's cifar10.py, where 256 was the total batch size of all workers.
        "train.epochs": 70,
        "train.batch_size": 256,
        "train.augment": "crop+mirror",
        "optimizer.learning_rate": 0.01,
        "optimizer.momentum": 0.9,
        "optimizer.weight_decay": 1e-4,
        "optimizer.decay_all": False,
        "optimizer.bias_rate_factor": 2.0,
        "schedule.name": "step",
        "schedule.milestones": [50, 60, 65],
        "schedule.scaling": "linear",
        "schedule.reference_batch_size": 256,
        "schedule.warmup": "geometric",
    }

    def build(self) -> nn.Module:
        """Build three unpadded convolutions (64, 128 and 64 channels) and two dense layers.

        Raises:
            UserError: the images are smaller than 28 x 28.
        """
        channels, *sides = image_shape(self.dataset, least=28)
        rows, columns = (side * 7 // 8 for side in sides)
        left = [
            side_after(side, (5, 1, 0), (2, 2, 0), (5, 1, 0), (2, 2, 0), (3, 1, 0))
            for side in (rows, columns)
        ]
        sizes = ((channels, 64, 5), (64, 128, 5), (128, 64, 3))
        convolutions = [nn.Conv2d(*size) for size in sizes]
        for convolution in convolutions:
            gaussian(convolution, 0.05)
        hidden = gaussian(nn.Linear(64 * left[0] * left[1], 256), 0.001)
        last = gaussian(nn.Linear(256, len(self.dataset.classes)), 0.005)
        return nn.Sequential(
            CenterCrop(rows, columns),
            *(convolutions[0], nn.ReLU(), nn.MaxPool2d(2)),
            *(convolutions[1], nn.ReLU(), nn.MaxPool2d(2)),
            *(convolutions[2], nn.ReLU()),
            *(nn.Flatten(), hidden, nn.ReLU(), nn.Dropout(0.5)),
            last,
        )


class CenterCrop(nn.Module):
    """Crop the central `rows` x `columns` pixels of images (N, C, H, W)."""

    def __init__(self, rows: int, columns: int) -> None:
        super().__init__()
        self.rows, self.columns = rows, columns

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        top = (images.shape[2] - self.rows) // 2
        left = (images.shape[3] - self.columns) // 2
        return images[:, :, top : top + self.rows, left : left + self.columns]


class MLP56M(DigitsMLP):
    """A large MLP with five hidden layers and 56,648,714 parameters for CIFAR-10-sized data.

    It accepts images of any shape, and flat inputs (as C x 1 x 1).
    """

    defaults = {
        "run.data": "synthetic:3x32x32,10",
        "train.epochs": 1,
        "train.batch_size": 16,
        "optimizer.learning_rate": 0.01,
        "optimizer.momentum": 0.9,
    }
    widths = (4096, 4096, 4096, 2048, 1024)
