"""Two small models for 8x8 digits, which train in seconds."""

from __future__ import annotations

from itertools import pairwise
from math import prod
from typing import ClassVar

from torch import nn

from arignote.base.errors import UserError
from arignote.models.base import Model
from arignote.models.layers import image_shape


class DigitsMLP(Model):
    """An MLP with one hidden layer of 128 units, and 9,610 parameters on the 8x8 digits dataset."""

    defaults = {
        "run.data": "digits",
        "train.epochs": 20,
        "train.batch_size": 32,
        "optimizer.learning_rate": 0.05,
        "optimizer.momentum": 0.9,
        "schedule.name": "cosine",
        "schedule.scaling": "linear",
        "schedule.reference_batch_size": 64,
    }

    widths: ClassVar[tuple[int, ...]] = (128,)
    """Units of the hidden layers."""

    def build(self) -> nn.Module:
        """Build an MLP with ReLU activations that flattens inputs of any shape.

        Raises:
            UserError: the samples are texts.
        """
        if self.dataset.vocabulary:
            raise UserError(
                "this model expects numeric inputs, but the dataset contains text. Choose another "
                "dataset, or pick a text model from `arignote list models`."
            )
        layers: list[nn.Module] = [nn.Flatten()]
        for inputs, outputs in pairwise((prod(self.dataset.sample_shape), *self.widths)):
            layers += [nn.Linear(inputs, outputs), nn.ReLU()]
        return nn.Sequential(*layers, nn.Linear(self.widths[-1], len(self.dataset.classes)))


class DigitsCNN(Model):
    """A small CNN for 8x8 digits, with two convolutions, two dense layers and 21,546 parameters."""

    defaults = {
        "run.data": "digits",
        "train.epochs": 15,
        "train.batch_size": 32,
        "optimizer.learning_rate": 0.05,
        "optimizer.momentum": 0.9,
        "schedule.name": "cosine",
        "schedule.scaling": "linear",
        "schedule.reference_batch_size": 64,
        # With more than twice the learning rate, a worker that takes local steps may diverge.
        "schedule.max_scaling": 2,
    }

    def build(self) -> nn.Module:
        """Build two convolutions (16 and 32 channels), a max pooling layer and two dense layers.

        Raises:
            UserError: the samples are not images of at least 2 x 2.
        """
        channels, height, width = image_shape(self.dataset, least=2)
        return nn.Sequential(
            nn.Conv2d(channels, 16, 3, padding=1),
            nn.ReLU(),
            nn.Conv2d(16, 32, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(32 * (height // 2) * (width // 2), 32),
            nn.ReLU(),
            nn.Linear(32, len(self.dataset.classes)),
        )
