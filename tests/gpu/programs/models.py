"""Tiny models for `training.py`."""

import numpy as np
import torch
from torch import nn

import arignote
from arignote.models.digits import DigitsMLP
from arignote.models.layers import local_response_norm, torchvision_layout


class Tiny(DigitsMLP):
    widths = (80, 16)


class Wide(Tiny):
    """Its gradients fill two buckets."""

    widths = (1024, 1024)


class Normalized(Tiny):
    def build(self):
        layers = [nn.Conv2d(1, 4, 3, bias=False), nn.BatchNorm2d(4), nn.Flatten()]
        layers += [nn.Linear(16, 16, bias=False), nn.BatchNorm1d(16, momentum=None)]
        return nn.Sequential(*layers, nn.Linear(16, 10))


class Pooled(Tiny):
    """It has the layers of AlexNet for which torch has no deterministic CUDA kernels."""

    def build(self):
        norm = local_response_norm()
        norm.alpha = 1.0  # With AlexNet's, it would hardly matter which channels are summed.
        features = nn.Sequential(nn.Conv2d(1, 6, 2, padding=1), norm)
        return torchvision_layout(features, (3, 5), nn.Linear(6 * 3 * 5, 10))


class Rows(nn.Module):
    def __init__(self, **options):
        super().__init__()
        self.lstm, self.last = nn.LSTM(4, 8, batch_first=True, **options), nn.Linear(8, 10)

    def forward(self, images):
        # cuDNN wants the weights in a block that holds nothing else.
        own = sum(weight.nbytes for weight in self.lstm.parameters())
        weight = self.lstm.weight_hh_l0
        assert weight.is_cpu or weight.untyped_storage().nbytes() <= own
        torch.backends.mkldnn.enabled = False  # On some CPUs, oneDNN has no LSTM for bf16.
        try:
            return self.last(self.lstm(images[:, 0])[0][:, -1])
        finally:
            torch.backends.mkldnn.enabled = True


class Recurrent(Tiny):
    def build(self):
        return Rows()


class RecurrentWithDropout(Tiny):
    def build(self):
        return Rows(num_layers=2, dropout=0.5)


class Weighted(Tiny):
    def loss(self, batch: arignote.Batch):
        return self.weighted(super().loss(batch), 3 * len(batch.targets))


class InNumPy:
    """Theano-MPI's contract, in host memory whatever the worker's device is."""

    epoch, n_epochs, n_batch_train, n_batch_val = 0, 1, 20, 0

    def __init__(self, config):
        self.rank, self.data, self.params = config["rank"], self, [np.ones(2000, np.float32)]

    def train_iter(self, count, recorder):
        self.params[0] += torch.arange(2000).numpy() * (self.rank + count)

    def val_iter(self, count, recorder):
        pass

    def adjust_hyperp(self, epoch):
        pass

    def cleanup(self):
        pass
