"""Three AlexNet models: the 2012 original, the "One weird trick" variant, and a CIFAR-10 version.

For images smaller than in the papers, the first dense layer is smaller. For images of 255 pixels or
more, the output of the convolutions is pooled to the papers' 6 x 6.
"""

from __future__ import annotations

from collections import OrderedDict

import torch
from torch import nn

from arignote.models.base import Model
from arignote.models.layers import (
    gaussian,
    he,
    image_shape,
    local_response_norm,
    side_after,
    torchvision_layout,
)

_WINDOWS = ((11, 4, 2), (3, 2, 0), (3, 2, 0), (3, 2, 0))
"""(kernel, stride, padding) of the layers that shrink an image: a convolution and three pools."""
_LEAST = 63
"""The smallest image size for which these layers leave at least one pixel."""


def _pooled(height: int, width: int) -> tuple[int, int]:
    """Return the height and width of the feature map that is fed to the dense layers."""
    return min(6, side_after(height, *_WINDOWS)), min(6, side_after(width, *_WINDOWS))


class AlexNet(Model):
    """The original AlexNet (Krizhevsky et al. 2012), with 60,965,224 parameters for 1000 classes.

    That count is for inputs of 224 x 224 or 227 x 227. The model has local response normalization
    and the grouped convolutions of the paper, which used two GPUs. The normalization and the
    initial weights assume pixel values (0 to 255, minus the mean), so inputs are scaled back first.
    Positive initial biases are 0.1, as in Caffe and Theano-MPI, instead of the paper's 1, with
    which the loss stayed flat in Caffe's replication.
    """

    defaults = {
        # Krizhevsky 2012, section 5. The milestones (manual in the paper), 70 epochs (about 90 in
        # the paper) and the learning rate of biases are from Theano-MPI's alex_net.py.
        "train.epochs": 70,
        "train.batch_size": 128,
        # Section 4.1 of the paper: random crops of 224 from 256 pixels, and mirroring.
        "train.augment": "crop+mirror",
        "optimizer.learning_rate": 0.01,
        "optimizer.momentum": 0.9,
        "optimizer.weight_decay": 5e-4,
        "optimizer.decay_all": False,
        "optimizer.bias_rate_factor": 2.0,
        "schedule.name": "step",
        "schedule.milestones": [20, 40, 60],
        # As in Theano-MPI, n workers with batch size 128 warm up to n times the rate in 5 epochs.
        "schedule.scaling": "linear",
        "schedule.reference_batch_size": 128,
        "schedule.warmup": "geometric",
    }
    dense = 4096
    """Units of the two hidden dense layers."""

    def build(self) -> nn.Module:
        """Build the network, which has five convolutional layers and three dense layers.

        Weights are initialized from N(0, 0.01^2), as in the paper, except that the hidden dense
        layers use N(0, 0.005^2), as in Caffe and Theano-MPI.

        Raises:
            UserError: the images are smaller than 63 x 63.
        """
        channels, height, width = image_shape(self.dataset, least=_LEAST)
        rows, columns = _pooled(height, width)
        features = nn.Sequential(
            *(nn.Conv2d(channels, 96, 11, stride=4, padding=2), nn.ReLU()),
            *(local_response_norm(), nn.MaxPool2d(3, stride=2)),
            *(nn.Conv2d(96, 256, 5, padding=2, groups=2), nn.ReLU()),
            *(local_response_norm(), nn.MaxPool2d(3, stride=2)),
            *(nn.Conv2d(256, 384, 3, padding=1), nn.ReLU()),
            *(nn.Conv2d(384, 384, 3, padding=1, groups=2), nn.ReLU()),
            *(nn.Conv2d(384, 256, 3, padding=1, groups=2), nn.ReLU()),
            nn.MaxPool2d(3, stride=2),
        )
        classifier = nn.Sequential(
            *(nn.Linear(256 * rows * columns, self.dense), nn.ReLU(), nn.Dropout(0.5)),
            *(nn.Linear(self.dense, self.dense), nn.ReLU(), nn.Dropout(0.5)),
            nn.Linear(self.dense, len(self.dataset.classes)),
        )
        convolutions = [layer for layer in features if isinstance(layer, nn.Conv2d)]
        for layer, bias in zip(convolutions, (0.0, 0.1, 0.0, 0.1, 0.1), strict=True):
            gaussian(layer, 0.01, bias)
        hidden_1, hidden_2, last = (layer for layer in classifier if isinstance(layer, nn.Linear))
        gaussian(hidden_1, 0.005, 0.1)
        gaussian(hidden_2, 0.005, 0.1)
        gaussian(last, 0.01)
        network = torchvision_layout(features, (rows, columns), classifier)
        return nn.Sequential(OrderedDict(pixels=PixelUnits(), **dict(network.named_children())))


class PixelUnits(nn.Module):
    """Scale normalized images by 58, the standard deviation of ImageNet's pixels (0 to 255)."""

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return images * 58.0


class AlexNetOWT(Model):
    """The "One weird trick" variant of AlexNet (Krizhevsky, arXiv 1404.5997).

    It has 61,100,840 parameters for 1000 classes at 224 x 224, and uses neither grouped
    convolutions nor normalization. Layers and names match torchvision's `alexnet`.
    """

    defaults = {
        # torchvision's reference training: batch size 32 on each of 8 GPUs, learning rate 0.01 for
        # the total of 256, weight decay 1e-4, 90 epochs, rate x 0.1 every 30 epochs.
        "train.epochs": 90,
        "train.batch_size": 32,
        "train.augment": "crop+mirror",
        "optimizer.learning_rate": 0.01,
        "optimizer.momentum": 0.9,
        "optimizer.weight_decay": 1e-4,
        "schedule.name": "step",
        "schedule.milestones": [30, 60],
        "schedule.scaling": "linear",
        "schedule.reference_batch_size": 256,
    }
    dense = 4096
    """Units of the two hidden dense layers."""

    def build(self) -> nn.Module:
        """Build five convolutional and three dense layers, with PyTorch's default initialization.

        Raises:
            UserError: the images are smaller than 63 x 63.
        """
        channels, height, width = image_shape(self.dataset, least=_LEAST)
        rows, columns = _pooled(height, width)
        features = nn.Sequential(
            *(nn.Conv2d(channels, 64, 11, stride=4, padding=2), nn.ReLU()),
            nn.MaxPool2d(3, stride=2),
            *(nn.Conv2d(64, 192, 5, padding=2), nn.ReLU()),
            nn.MaxPool2d(3, stride=2),
            *(nn.Conv2d(192, 384, 3, padding=1), nn.ReLU()),
            *(nn.Conv2d(384, 256, 3, padding=1), nn.ReLU()),
            *(nn.Conv2d(256, 256, 3, padding=1), nn.ReLU()),
            nn.MaxPool2d(3, stride=2),
        )
        classifier = nn.Sequential(
            *(nn.Dropout(0.5), nn.Linear(256 * rows * columns, self.dense), nn.ReLU()),
            *(nn.Dropout(0.5), nn.Linear(self.dense, self.dense), nn.ReLU()),
            nn.Linear(self.dense, len(self.dataset.classes)),
        )
        return torchvision_layout(features, (rows, columns), classifier)


class Cifar10AlexNet(AlexNet):
    """AlexNet scaled down for 32 x 32 images, with 9,923,530 parameters for ten classes.

    The dense layers hold 95% of the parameters, so the model needs a lot of communication and
    little computation. It has no batch norm, so n workers give the same result as one.
    """

    defaults = {"optimizer.bias_rate_factor": 1.0}  # everything else as in AlexNet
    dense = 2400

    def build(self) -> nn.Module:
        """Build five convolutional layers, three with max pooling, and three dense layers.

        He initialization is used, since AlexNet's 0.01 is too small for layers with few inputs.

        Raises:
            UserError: the samples are not images.
        """
        channels, *sides = image_shape(self.dataset)
        rows, columns = (side_after(side, *((3, 2, 1),) * 3) for side in sides)
        features = nn.Sequential(
            *(nn.Conv2d(channels, 32, 5, padding=2), nn.ReLU()),
            nn.MaxPool2d(3, stride=2, padding=1),
            *(nn.Conv2d(32, 96, 5, padding=2), nn.ReLU()),
            nn.MaxPool2d(3, stride=2, padding=1),
            *(nn.Conv2d(96, 128, 3, padding=1), nn.ReLU()),
            *(nn.Conv2d(128, 128, 3, padding=1), nn.ReLU()),
            *(nn.Conv2d(128, 96, 3, padding=1), nn.ReLU()),
            nn.MaxPool2d(3, stride=2, padding=1),
        )
        hidden = [nn.Linear(96 * rows * columns, self.dense), nn.Linear(self.dense, self.dense)]
        for layer in hidden:
            gaussian(layer, (2 / layer.in_features) ** 0.5)
        last = gaussian(nn.Linear(self.dense, len(self.dataset.classes)), 0.01)
        he(features)
        classifier = nn.Sequential(
            *(hidden[0], nn.ReLU(), nn.Dropout(0.5)),
            *(hidden[1], nn.ReLU(), nn.Dropout(0.5)),
            last,
        )
        return nn.Sequential(features, nn.Flatten(), classifier)
