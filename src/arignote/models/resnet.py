"""Residual networks: ResNet and Wide ResNet.

ResNet: He et al., arXiv 1512.03385. Layers and names match torchvision; the stride of a bottleneck
is in its 3x3 convolution. For images below 64 pixels, the first layer is 3x3 and there is no pool.

    y = ReLU(shortcut(x) + conv(...conv(x)))

Wide ResNet: Zagoruyko and Komodakis, arXiv 1605.07146, for images of about 32 pixels. With depth
6N + 4 and width k, it has three groups of N blocks with 16k, 32k and 64k channels, and normalizes
before each convolution.

    y = shortcut(x) + conv(ReLU(norm(conv(ReLU(norm(x))))))
"""

from __future__ import annotations

from collections import OrderedDict
from typing import ClassVar

import torch
from torch import nn

from arignote.models.base import Model
from arignote.models.layers import gaussian, he, image_shape

_SMALL = 64
"""For images with a side below this many pixels, the first convolution is 3x3."""


class ResNet50(Model):
    """ResNet-50, with 25,557,032 parameters for 1000 classes and images of at least 64 pixels."""

    defaults = {
        # Goyal et al., arXiv 1706.02677, section 5.1, and Theano-MPI's resnet50.py: learning rate
        # 0.1 for batch size 256 (here given for 32), x 0.1 at 30, 60 and 80 of 90 epochs, weight
        # decay 1e-4, but none for batch norm (Goyal).
        "train.epochs": 90,
        "train.batch_size": 32,
        "train.augment": "crop+mirror",
        "optimizer.learning_rate": 0.0125,
        "optimizer.momentum": 0.9,
        # As in Goyal et al.; Theano-MPI and the ResNet paper use plain momentum.
        "optimizer.nesterov": True,
        "optimizer.weight_decay": 1e-4,
        "optimizer.decay_all": False,
        "schedule.name": "step",
        "schedule.milestones": [30, 60, 80],
        # Goyal, section 2.2: with n workers, the rate grows to n times its base in 5 epochs.
        "schedule.scaling": "linear",
        "schedule.reference_batch_size": 32,
        "schedule.warmup": "linear",
    }
    blocks: ClassVar[tuple[int, ...]] = (3, 4, 6, 3)
    """Number of blocks per stage."""
    bottleneck = True
    width = 64
    """Inner channels of the first stage's blocks."""

    def build(self) -> nn.Module:
        """Build the stem, four stages of residual blocks, global average pooling and a classifier.

        Convolutions have He initialization, and the dense layer N(0, 0.01^2).

        Raises:
            UserError: the samples are not images.
        """
        channels, *sides = image_shape(self.dataset)
        layers: OrderedDict[str, nn.Module] = OrderedDict()
        small = min(sides) < _SMALL
        kernel, stride, padding = (3, 1, 1) if small else (7, 2, 3)
        layers["conv1"] = nn.Conv2d(channels, self.width, kernel, stride, padding, bias=False)
        layers["bn1"], layers["relu"] = nn.BatchNorm2d(self.width), nn.ReLU()
        layers["maxpool"] = nn.Identity() if small else nn.MaxPool2d(3, stride=2, padding=1)
        inputs = self.width
        for number, count in enumerate(self.blocks):
            inner = self.width * 2**number
            outputs = 4 * inner if self.bottleneck else inner
            stage: list[nn.Module] = []
            for place in range(count):
                stride = 2 if number and not place else 1
                stage.append(Block(inputs, inner, outputs, stride, bottleneck=self.bottleneck))
                inputs = outputs
            layers[f"layer{number + 1}"] = nn.Sequential(*stage)
        layers["avgpool"], layers["flatten"] = nn.AdaptiveAvgPool2d(1), nn.Flatten()
        layers["fc"] = classifier = nn.Linear(inputs, len(self.dataset.classes))
        module = nn.Sequential(layers)
        he(module.modules())
        gaussian(classifier, 0.01)
        return module


class ResNet18(ResNet50):
    """ResNet-18, with 11,689,512 parameters for 1000 classes and the same defaults as ResNet-50."""

    blocks = (2, 2, 2, 2)
    bottleneck = False


class ResNet152(ResNet50):
    """ResNet-152, with 60,192,808 parameters for 1000 classes and ResNet-50's defaults."""

    blocks = (3, 8, 36, 3)


class Block(nn.Module):
    """A basic or bottleneck residual block of a ResNet.

    The last batch norm has gamma = 0, so that the block initially equals its shortcut (Goyal et
    al., section 5.1).
    """

    def __init__(
        self, inputs: int, inner: int, outputs: int, stride: int, *, bottleneck: bool
    ) -> None:
        super().__init__()
        self.relu = nn.ReLU()
        if bottleneck:
            self.conv1 = nn.Conv2d(inputs, inner, 1, bias=False)
            self.conv2 = nn.Conv2d(inner, inner, 3, stride=stride, padding=1, bias=False)
        else:
            self.conv1 = nn.Conv2d(inputs, inner, 3, stride=stride, padding=1, bias=False)
            self.conv2 = nn.Conv2d(inner, outputs, 3, padding=1, bias=False)
        self.bn1, self.bn2 = nn.BatchNorm2d(inner), nn.BatchNorm2d(inner)
        last = self.bn2
        if bottleneck:
            self.conv3 = nn.Conv2d(inner, outputs, 1, bias=False)
            self.bn3 = last = nn.BatchNorm2d(outputs)
        nn.init.zeros_(last.weight)
        self.bottleneck = bottleneck
        self.downsample: nn.Module = nn.Identity()
        if stride > 1 or inputs != outputs:
            self.downsample = nn.Sequential(
                nn.Conv2d(inputs, outputs, 1, stride=stride, bias=False), nn.BatchNorm2d(outputs)
            )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        shortcut = self.downsample(x)
        x = self.relu(self.bn1(self.conv1(x)))
        x = self.bn2(self.conv2(x))
        if self.bottleneck:
            x = self.bn3(self.conv3(self.relu(x)))
        summed: torch.Tensor = self.relu(shortcut + x)
        return summed


class WideResNet28x4(Model):
    """A Wide ResNet with depth 28 and widening factor 4 (5,849,050 parameters for ten classes).

    It is trained as in the paper. Theano-MPI's version, from the Keras examples, uses Adam, 30 %
    dropout and no augmentation.
    """

    defaults = {
        # Section 3 of the paper: batch size 128, learning rate 0.1, x 0.2 at 60, 120 and 160 of 200
        # epochs, Nesterov momentum, weight decay of all parameters, random crops after padding by
        # 4, and mirroring.
        "train.epochs": 200,
        "train.batch_size": 128,
        "train.augment": "crop+mirror",
        "optimizer.learning_rate": 0.1,
        "optimizer.momentum": 0.9,
        "optimizer.nesterov": True,
        "optimizer.weight_decay": 5e-4,
        "schedule.name": "step",
        "schedule.milestones": [60, 120, 160],
        "schedule.gamma": 0.2,
        # Not in the paper; as in Goyal et al., arXiv 1706.02677.
        "schedule.scaling": "linear",
        "schedule.reference_batch_size": 128,
        "schedule.warmup": "linear",
    }
    depth = 28
    width = 4

    def build(self) -> nn.Module:
        """Build a 3x3 stem, three groups of blocks, global average pooling and a classifier.

        Convolutions have He initialization.

        Raises:
            UserError: the samples are not images.
        """
        channels, _, _ = image_shape(self.dataset)
        stem = nn.Conv2d(channels, 16, 3, padding=1, bias=False)
        layers: list[nn.Module] = []
        inputs = 16
        for group in range(3):
            outputs = 16 * self.width * 2**group
            for place in range((self.depth - 4) // 6):
                layers.append(WideBlock(inputs, outputs, stride=2 if group and not place else 1))
                inputs = outputs
        module = nn.Sequential(
            OrderedDict[str, nn.Module](
                stem=stem,
                blocks=nn.Sequential(*layers),
                norm=nn.BatchNorm2d(inputs),
                relu=nn.ReLU(),
                pool=nn.AdaptiveAvgPool2d(1),
                flatten=nn.Flatten(),
                classifier=nn.Linear(inputs, len(self.dataset.classes)),
            )
        )
        he(module.modules())
        return module


class WideResNet16x4(WideResNet28x4):
    """A Wide ResNet with depth 16 and widening factor 4 (2,748,890 parameters for ten classes)."""

    depth = 16


class WideBlock(nn.Module):
    """A pre-activation residual block of a Wide ResNet, with two 3x3 convolutions.

    If the shape changes, the shortcut is a 1x1 convolution of the normalized input.
    """

    def __init__(self, inputs: int, outputs: int, *, stride: int) -> None:
        super().__init__()
        self.relu = nn.ReLU()
        self.norm1 = nn.BatchNorm2d(inputs)
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride=stride, padding=1, bias=False)
        self.norm2 = nn.BatchNorm2d(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, padding=1, bias=False)
        self.shortcut: nn.Module | None = None
        if stride > 1 or inputs != outputs:
            self.shortcut = nn.Conv2d(inputs, outputs, 1, stride=stride, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        normed = self.relu(self.norm1(x))
        shortcut: torch.Tensor = x if self.shortcut is None else self.shortcut(normed)
        residual: torch.Tensor = self.conv2(self.relu(self.norm2(self.conv1(normed))))
        return shortcut + residual
