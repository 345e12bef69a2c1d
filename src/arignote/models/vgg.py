"""The VGG networks (Simonyan and Zisserman, arXiv 1409.1556), with torchvision's layer names.

For images larger than 224 x 224, the output of the convolutions is pooled to 7 x 7. For smaller
images, the first dense layer has fewer inputs.
"""

from __future__ import annotations

from typing import ClassVar

from torch import nn

from arignote.models.base import Model
from arignote.models.layers import gaussian, he, image_shape, torchvision_layout


class VGG16(Model):
    """VGG-16 (configuration D), with 138,357,544 parameters for 1000 classes at 224 x 224."""

    defaults = {
        # Theano-MPI's vgg16.py: learning rate 0.002 for batch size 64, 40 epochs. The paper,
        # section 3.1: 0.01 for 256, 74 epochs, and the same weight decay and momentum.
        "train.epochs": 40,
        "train.batch_size": 64,
        "train.augment": "crop+mirror",
        "optimizer.learning_rate": 0.002,
        "optimizer.momentum": 0.9,
        "optimizer.weight_decay": 5e-4,
        # As in Theano-MPI and Caffe.
        "optimizer.decay_all": False,
        "optimizer.bias_rate_factor": 2.0,
        "schedule.name": "step",
        "schedule.milestones": [15, 30, 35],
        # Theano-MPI: with n workers, the rate grows to n times its base in 5 epochs.
        "schedule.scaling": "linear",
        "schedule.reference_batch_size": 64,
        "schedule.warmup": "geometric",
    }
    stages: ClassVar[tuple[tuple[int, int], ...]] = (
        *((64, 2), (128, 2), (256, 3)),
        *((512, 3), (512, 3)),
    )
    """The (channels, number of convolutions) of each stage. Each stage ends with max pooling."""
    dense = 4096
    """Units of the two hidden dense layers."""

    def build(self) -> nn.Module:
        """Build stages of 3x3 convolutions and max pooling, followed by three dense layers.

        As in torchvision, convolutions have He initialization and dense layers N(0, 0.01^2). (The
        paper started from a trained shallower network. Theano-MPI uses Glorot initialization, with
        which activations shrink over 16 ReLU layers.)

        Raises:
            UserError: the images are smaller than 32 x 32.
        """
        halvings = len(self.stages)
        channels, height, width = image_shape(self.dataset, least=2**halvings)
        rows, columns = (min(7, side // 2**halvings) for side in (height, width))
        layers: list[nn.Module] = []
        for outputs, convolutions in self.stages:
            for _ in range(convolutions):
                layers += [nn.Conv2d(channels, outputs, 3, padding=1), nn.ReLU()]
                channels = outputs
            layers.append(nn.MaxPool2d(2))
        he(layers)
        classifier = nn.Sequential(
            *(nn.Linear(channels * rows * columns, self.dense), nn.ReLU(), nn.Dropout(0.5)),
            *(nn.Linear(self.dense, self.dense), nn.ReLU(), nn.Dropout(0.5)),
            nn.Linear(self.dense, len(self.dataset.classes)),
        )
        for layer in classifier:
            if isinstance(layer, nn.Linear):
                gaussian(layer, 0.01)
        return torchvision_layout(nn.Sequential(*layers), (rows, columns), classifier)


class VGG11(VGG16):
    """VGG-11 (configuration A), with 132,863,336 parameters for 1000 classes at 224 x 224.

    The paper uses it to initialize deeper configurations. It has the same defaults as `VGG16`.
    """

    stages = ((64, 1), (128, 1), (256, 2), (512, 2), (512, 2))
