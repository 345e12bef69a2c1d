"""Create a model's optimizer and parameter groups from the `[optimizer]` settings."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import torch
from torch import nn

from arignote.base.internals.layers import BatchOrInstanceNorm
from arignote.config.settings import Optimizer
from arignote.models.muon import MuonWithAdamW, hidden_matrices

_NORMS = (
    BatchOrInstanceNorm,
    nn.GroupNorm,
    nn.LayerNorm,
    nn.RMSNorm,
)


def parameter_groups(
    module: nn.Module, params: Iterable[nn.Parameter], settings: Optimizer
) -> list[dict[str, Any]]:
    """Split `params` into optimizer parameter groups by weight decay and learning rate.

    Unless `decay_all` is set, biases and normalization parameters get no weight decay. The learning
    rate of biases, including those of normalization layers, is multiplied by `bias_rate_factor`.
    """
    biases: set[int] = set()
    plain: set[int] = set()
    for layer in module.modules():
        for name, parameter in layer.named_parameters(recurse=False):
            # Names include bias_ih_l0 (LSTM) and in_proj_bias (attention).
            if "bias" in name:
                biases.add(id(parameter))
            elif isinstance(layer, _NORMS):
                plain.add(id(parameter))
    factor, decay = settings.bias_rate_factor, settings.weight_decay
    kept = set() if settings.decay_all or not decay else plain | biases
    groups: dict[tuple[float, float], list[nn.Parameter]] = {}
    for parameter in params:
        rate = factor if id(parameter) in biases else 1.0
        groups.setdefault((rate, 0.0 if id(parameter) in kept else decay), []).append(parameter)
    # Weights come first, because we display the learning rate of the first group.
    order = sorted(groups, key=lambda group: (group[0] != 1.0, -group[1]))
    return [
        {"params": groups[key], "weight_decay": key[1], "lr": settings.learning_rate * key[0]}
        for key in order
    ]


def build_optimizer(
    module: nn.Module,
    params: Iterable[nn.Parameter],
    settings: Optimizer,
    outputs: Collection[str] = (),
) -> torch.optim.Optimizer:
    """Create the optimizer for `params`, as configured in the `[optimizer]` settings.

    Args:
        outputs: the names of the output layers' weights, which `muon` updates with AdamW.
    """
    groups = parameter_groups(module, params, settings)
    rate = settings.learning_rate
    if settings.name == "sgd":
        return torch.optim.SGD(
            groups,
            lr=rate,
            momentum=settings.momentum,
            nesterov=settings.nesterov,
            fused=settings.fused,
        )
    if settings.name == "muon":
        return MuonWithAdamW(groups, hidden_matrices(module, outputs), settings)
    if settings.name == "rmsprop":
        return torch.optim.RMSprop(groups, lr=rate, momentum=settings.momentum)
    betas = (settings.betas[0], settings.betas[1])
    if settings.name == "adam":
        return torch.optim.Adam(groups, lr=rate, betas=betas, fused=settings.fused)
    return torch.optim.AdamW(groups, lr=rate, betas=betas, fused=settings.fused)
