"""The small test model that `arignote doctor --train` trains."""

from __future__ import annotations

from torch import nn

from arignote.models.base import Model


def network() -> nn.Module:
    """Return a small CNN for 3x16x16 images, sized so that its gradients span two buckets.

    The network is smooth, so bf16 rounding changes its gradients only slightly.
    """
    return nn.Sequential(
        *(nn.Conv2d(3, 8, 3), nn.Tanh(), nn.AvgPool2d(2), nn.Flatten()),
        *(nn.Linear(8 * 7 * 7, 1024), nn.Tanh()),
        *(nn.Linear(1024, 1024), nn.Tanh()),
        nn.Linear(1024, 10),
    )


class Probe(Model):
    """A test model with one convolution and three linear layers."""

    def build(self) -> nn.Module:
        """Return a new instance of the test network."""
        return network()
