"""The model with which `arignote doctor --train` tries the default settings."""

from __future__ import annotations

from torch import nn

from arignote.models.base import Model


def network() -> nn.Module:
    """Return a network for images of 3 x 16 x 16 whose gradients fill two buckets.

    It is smooth, so that the rounding of bf16 changes its gradients only slightly.
    """
    return nn.Sequential(
        *(nn.Conv2d(3, 8, 3), nn.Tanh(), nn.AvgPool2d(2), nn.Flatten()),
        *(nn.Linear(8 * 7 * 7, 1024), nn.Tanh()),
        *(nn.Linear(1024, 1024), nn.Tanh()),
        nn.Linear(1024, 10),
    )


class Probe(Model):
    """A convolution and three dense layers."""

    def build(self) -> nn.Module:
        """See `network`."""
        return network()
