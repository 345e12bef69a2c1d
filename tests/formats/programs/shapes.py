"""Models for which it matters which layer or step is the last, and which checkpoint is the best."""

import torch
from torch import nn
from torch.utils.data import DataLoader

from arignote import Model, TorchData


def layers(middle, outputs):
    hidden = nn.Linear(16, 8), nn.Tanh(), nn.Linear(8, middle), nn.Tanh()
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(middle, outputs))


def splits():
    inputs = torch.randn(56, 16, generator=torch.Generator().manual_seed(0))
    samples = [(row, row[:2] - row[2:4]) for row in inputs]
    return samples[:44], samples[44:]


class Regression(Model):
    """It has no classes, so version 0.2.0 gives even its last layer to Muon."""

    def data(self):
        return TorchData(*splits())

    def build(self):
        return layers(4, 2)

    def loss(self, batch):
        return nn.functional.mse_loss(self.module(batch.inputs), batch.targets)


class DropsLast(Regression):
    """Since version 0.10.0, its epochs have five steps instead of six."""

    def data(self):
        train, validation = splits()
        return TorchData(DataLoader(train, 4, drop_last=True), validation)


class Bottleneck(Model):
    """A hidden layer is as wide as the last one, so version 0.2.0 gives both to AdamW."""

    def build(self):
        return layers(len(self.dataset.classes), len(self.dataset.classes))


class Words(Model):
    """Its result depends on which rows of a table are held out."""

    def build(self):
        words = nn.EmbeddingBag(len(self.dataset.vocabulary), 4)
        return nn.Sequential(words, nn.Linear(4, len(self.dataset.classes)))


class ByLoss(Bottleneck):
    best_by = "loss"


class ByAccuracy(Bottleneck):
    """Version 0.2.0 takes the lowest accuracy for the best."""

    best_by = "accuracy"
