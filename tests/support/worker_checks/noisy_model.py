"""Test models with features that could make results depend on the number of processes."""

import torch
from torch import nn

import arignote


class Noisy(arignote.Model):
    """A model with dropout, batch norm, augmentation, gradient clipping and a short last batch."""

    defaults = {  # noqa: RUF012
        "run.data": "synthetic:3x8x8,10,train=101,validation=23",
        "train.batch_size": 4,
        "train.epochs": 3,
        "train.augment": "crop+mirror",
        "train.clip_norm": 0.5,
        "train.validation_batch_size": 2,
        "optimizer.learning_rate": 0.05,
    }

    def build(self):
        layers = nn.Conv2d(3, 6, 3), nn.BatchNorm2d(6), nn.ReLU(), nn.Flatten(), nn.Dropout(0.3)
        return nn.Sequential(*layers, nn.Linear(216, 10))


class Weighted(Noisy):
    """A model with a randomly weighted loss and a callback that uses the RNG and sets a buffer."""

    def build(self):
        module = super().build()
        module.register_buffer("temperature", torch.ones(()))
        return module

    def loss(self, batch):
        loss = super().loss(batch) * self.module.temperature
        penalty = 0.01 * self.module[0].weight.square().sum()
        return self.weighted(loss, float(torch.rand(())) + 0.1) + penalty

    def on_epoch_end(self, epoch, metrics):
        self.module.temperature.mul_(0.5 + torch.rand(()))
        return False
