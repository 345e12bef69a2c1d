"""A small vision transformer (ViT, arXiv 2010.11929) of the size of DeiT-Ti (arXiv 2012.12877).

An image is split into patches, each of which is a token. The class is predicted from an additional
token, `cls_token`, after twelve `TransformerBlock`s. Parameter names match DeiT's published
weights.
"""

from __future__ import annotations

from collections import OrderedDict

import torch
from torch import nn

from arignote.base.errors import UserError
from arignote.models.base import Model
from arignote.models.layers import TransformerBlock, image_shape

_SMALL = 64
"""Images with a side below this many pixels use patches of 4 x 4, others 16 x 16."""


class ViTTiny(Model):
    """The DeiT-Tiny vision transformer, with 5,717,416 parameters for 1000 classes at 224 x 224.

    It is trained without distillation.
    """

    defaults = {
        # DeiT, table 9: AdamW, learning rate 5e-4 x batch size / 512, 5 epochs of warm-up, cosine,
        # weight decay 0.05, 300 epochs, batch size 1024 on 8 workers. We give the rate for a batch
        # size of 1, so that the warm-up starts at about 1e-6, as in their code. Mixup, random
        # erasing, label smoothing and stochastic depth are missing. In DeiT, position embeddings
        # and the class token have no weight decay, and the cosine ends at 1e-5 instead of 0.
        "train.epochs": 300,
        "train.batch_size": 128,
        "train.augment": "crop+mirror",
        "optimizer.name": "adamw",
        "optimizer.learning_rate": 9.765625e-07,
        "optimizer.weight_decay": 0.05,
        "optimizer.decay_all": False,
        "schedule.name": "cosine",
        "schedule.scaling": "linear",
        "schedule.reference_batch_size": 1,
        "schedule.warmup": "linear",
    }

    width = 192
    """The embedding dimension."""
    heads = 3
    depth = 12

    def build(self) -> nn.Module:
        """Build a `ViTModule` for the dataset's image size and number of classes.

        Raises:
            UserError: the samples are not images, or cannot be split into whole patches.
        """
        channels, height, width = image_shape(self.dataset)
        patch = 4 if min(height, width) < _SMALL else 16
        if height % patch or width % patch:
            raise UserError(
                f"vit-tiny splits images into patches of {patch} x {patch} pixels, but the images "
                f"are {height} x {width}. The height and width must be multiples of {patch}."
            )
        tokens = (height // patch) * (width // patch)
        return ViTModule(
            channels,
            len(self.dataset.classes),
            patch,
            tokens,
            width=self.width,
            heads=self.heads,
            depth=self.depth,
        )


class ViTModule(nn.Module):
    """A vision transformer that maps images (N, channels, H, W) to logits (N, classes).

    `tokens` is the number of patches per image. As in DeiT, weights are initialized from N(0,
    0.02^2), truncated at +-2, and biases to 0. The convolution uses PyTorch's default.
    """

    def __init__(
        self,
        channels: int,
        classes: int,
        patch: int,
        tokens: int,
        *,
        width: int,
        heads: int,
        depth: int,
    ) -> None:
        super().__init__()
        self.cls_token = nn.Parameter(torch.zeros(1, 1, width))
        self.pos_embed = nn.Parameter(torch.zeros(1, tokens + 1, width))
        self.patch_embed = nn.Sequential(
            OrderedDict[str, nn.Module](proj=nn.Conv2d(channels, width, patch, stride=patch))
        )
        self.blocks = nn.Sequential(
            *(TransformerBlock(width, heads, eps=1e-6) for _ in range(depth))
        )
        self.norm = nn.LayerNorm(width, eps=1e-6)
        self.head = nn.Linear(width, classes)
        for parameter in (self.cls_token, self.pos_embed):
            nn.init.trunc_normal_(parameter, std=0.02)
        for layer in self.modules():
            if isinstance(layer, nn.Linear):
                nn.init.trunc_normal_(layer.weight, std=0.02)
                nn.init.zeros_(layer.bias)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        patches: torch.Tensor = self.patch_embed(images)
        x = patches.flatten(2).transpose(1, 2)
        x = torch.cat([self.cls_token.expand(x.shape[0], -1, -1), x], dim=1) + self.pos_embed
        scores: torch.Tensor = self.head(self.norm(self.blocks(x)[:, 0]))
        return scores
