"""Code shared by several models: shapes, initial weights and small layers.

All random numbers come from torch's global generator, which the trainer seeds.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable

import torch
from torch import nn

from arignote.base.errors import UserError
from arignote.data.base import Dataset


def image_shape(dataset: Dataset, least: int = 1) -> tuple[int, int, int]:
    """Return the (channels, height, width) of the dataset's images.

    Raises:
        UserError: the samples are not images, or a side is shorter than `least` pixels.
    """
    shape = dataset.sample_shape
    if len(shape) != 3:
        raise UserError(
            "this model expects images (channels x height x width), but the samples have shape "
            f"{shape}. Choose another dataset, or pick another model from `arignote list models`."
        )
    channels, height, width = shape
    if min(height, width) < least:
        raise UserError(
            f"this model needs images of at least {least} x {least} pixels, but got {height} x "
            f"{width}. Use larger images, or a model designed for small images, such as digits-cnn "
            "or resnet18."
        )
    return channels, height, width


def side_after(side: int, *windows: tuple[int, int, int]) -> int:
    """Return an image's side length after a series of convolution or pooling layers.

    Each layer is given as a (kernel, stride, padding) tuple.
    """
    for kernel, stride, padding in windows:
        side = (side + 2 * padding - kernel) // stride + 1
    return side


class _LocalResponseNorm(nn.LocalResponseNorm):
    """A variant of `nn.LocalResponseNorm` whose backward pass is also deterministic on GPUs."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        if input.is_cpu:
            return super().forward(input)
        # torch uses AvgPool3d for image inputs, whose GPU backward pass is nondeterministic, but
        # AvgPool2d for sequences. Flatten the images so that they count as sequences.
        return super().forward(input.flatten(2)).reshape(input.shape)


class _AdaptiveAvgPool(nn.AdaptiveAvgPool2d):
    """A variant of `nn.AdaptiveAvgPool2d` whose backward pass is also deterministic on GPUs."""

    output_size: tuple[int, int]

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        if input.is_cpu:
            return super().forward(input)
        rows, columns = self.output_size
        return _window_means(_window_means(input, -2, rows), -1, columns)


def _window_means(values: torch.Tensor, axis: int, count: int) -> torch.Tensor:
    """Apply adaptive average pooling along `axis`, producing `count` outputs."""
    length = values.shape[axis]
    if length == count:
        return values
    means = []
    for index in range(count):
        start, stop = index * length // count, math.ceil((index + 1) * length / count)
        means.append(values.narrow(axis, start, stop - start).mean(axis, keepdim=True))
    return torch.cat(means, axis)


def local_response_norm() -> nn.LocalResponseNorm:
    """Return a local response normalization layer with AlexNet's hyperparameters.

    b_i = a_i / (2 + 1e-4 sum_j a_j^2) ** 0.75, where j ranges over the 5 channels around i.

    Krizhevsky et al. 2012, section 3.3. torch divides the sum by the number of channels.
    """
    return _LocalResponseNorm(5, alpha=5 * 1e-4, beta=0.75, k=2.0)


def torchvision_layout(
    features: nn.Module, pooled: tuple[int, int], classifier: nn.Module
) -> nn.Sequential:
    """Combine `features`, average pooling and `classifier`, using torchvision's submodule names."""
    return nn.Sequential(
        OrderedDict[str, nn.Module](
            features=features,
            avgpool=_AdaptiveAvgPool(pooled),
            flatten=nn.Flatten(),
            classifier=classifier,
        )
    )


def gaussian(layer: nn.Conv2d | nn.Linear, deviation: float, bias: float = 0.0) -> nn.Module:
    """Initialize weights from N(0, deviation^2) and biases to a constant, and return the layer."""
    nn.init.normal_(layer.weight, std=deviation)
    if layer.bias is not None:
        nn.init.constant_(layer.bias, bias)
    return layer


def he(layers: Iterable[nn.Module]) -> None:
    """Apply He (Kaiming) normal initialization to the convolutions in `layers`, with zero biases.

    He et al., arXiv 1502.01852. Using fan-out preserves the scale of gradients.
    """
    for layer in layers:
        if isinstance(layer, nn.Conv2d):
            nn.init.kaiming_normal_(layer.weight, mode="fan_out", nonlinearity="relu")
            if layer.bias is not None:
                nn.init.zeros_(layer.bias)


class TransformerBlock(nn.Module):
    """A pre-norm transformer block with self-attention and an MLP, for inputs (N, tokens, width).

        x = x + dropout(attn(norm1(x)));   x = x + dropout(mlp(norm2(x)))

    Parameter names match DeiT's published weights.

    Args:
        causal: whether tokens only attend to themselves and earlier tokens.
    """

    def __init__(
        self,
        width: int,
        heads: int,
        *,
        causal: bool = False,
        dropout: float = 0.0,
        gelu: str = "none",
        eps: float = 1e-5,
    ) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(width, eps=eps)
        self.attn = Attention(width, heads, causal=causal)
        self.norm2 = nn.LayerNorm(width, eps=eps)
        self.mlp = nn.Sequential(
            OrderedDict[str, nn.Module](
                fc1=nn.Linear(width, 4 * width),
                act=nn.GELU(gelu),
                fc2=nn.Linear(4 * width, width),
            )
        )
        self.dropout = nn.Dropout(dropout)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x + self.dropout(self.attn(self.norm1(x)))
        summed: torch.Tensor = x + self.dropout(self.mlp(self.norm2(x)))
        return summed


class Attention(nn.Module):
    """Multi-head self-attention for inputs of shape (N, tokens, width).

    Each head computes softmax(q k^T / sqrt(width / heads)) v.
    """

    def __init__(self, width: int, heads: int, *, causal: bool) -> None:
        super().__init__()
        self.heads, self.causal = heads, causal
        self.qkv = nn.Linear(width, 3 * width)
        self.proj = nn.Linear(width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = self.qkv(x).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        mixed = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=self.causal)
        projected: torch.Tensor = self.proj(mixed.transpose(1, 2).flatten(2))
        return projected
