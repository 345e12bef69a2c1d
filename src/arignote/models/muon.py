"""An optimizer that applies Muon to hidden weight matrices and AdamW to all other parameters.

Muon (Jordan et al. 2024) replaces the momentum of a matrix by the nearest orthogonal matrix. Its
update is scaled to the size of AdamW's (Liu et al., arXiv 2502.16982), so that one learning rate
and one weight decay work for both. Both implementations come from `torch.optim`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
from torch import nn

from arignote.base.errors import UserError
from arignote.config.settings import Optimizer
from arignote.replica.gradients.products import nodes_below

_MOMENTUM = 0.95
_PRODUCT = re.compile(r"(Addmm|Mm|Bmm|Baddbmm|Mv|Addmv|Linear|Trilinear|Convolution|\w*Rnn\w*)Back")
"""Matches the names of autograd nodes for matrix products, convolutions and RNNs."""


def output_weights(module: nn.Module, loss: torch.Tensor) -> list[str]:
    """Return the names of the output layers' weights, by walking the autograd graph of `loss`."""
    last: dict[Any, list[torch.Tensor]] = {}
    seen, waiting = set[Any](), [loss.grad_fn]
    while waiting:
        node = waiting.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        operands = [operand for operand, _ in node.next_functions]
        is_product = _PRODUCT.match(node.name()) is not None
        if matrices := [m for one in operands if is_product for m in _matrices_in(one)]:
            last[node] = matrices
        else:
            waiting += operands
    # A regularizer may connect a hidden layer directly to the loss. Exclude such layers, which also
    # feed a later layer.
    hidden = nodes_below(operand for node in last for operand, _ in node.next_functions)
    found = {id(matrix) for node in last.keys() - hidden for matrix in last[node]}
    return sorted(name for name, parameter in module.named_parameters() if id(parameter) in found)


def _matrices_in(operand: Any) -> list[torch.Tensor]:
    """Return the weight matrices that an autograd node depends on.

    If the node is itself the output of a layer, return an empty list.
    """
    nodes = nodes_below([operand])
    if any(_PRODUCT.match(node.name()) or node.name().startswith("Embedding") for node in nodes):
        return []
    return [node.variable for node in nodes if hasattr(node, "variable") and node.variable.ndim > 1]


def output_weights_by_width(module: nn.Module, classes: int) -> list[str]:
    """Return the weight names of the linear layers that have `classes` outputs.

    Arignote 0.2.0 used this heuristic to find a model's output layers.
    """
    layers = (layer for layer in module.modules() if isinstance(layer, nn.Linear))
    wide = {
        id(p) for m in layers if m.out_features == classes for p in m.parameters() if p.ndim > 1
    }
    return sorted(name for name, parameter in module.named_parameters() if id(parameter) in wide)


def hidden_matrices(module: nn.Module, outputs: Collection[str]) -> set[int]:
    """Return the ids of the 2D weights for Muon, excluding embeddings and the `outputs` weights."""
    tables = (m for m in module.modules() if isinstance(m, nn.Embedding | nn.EmbeddingBag))
    embedded = {id(parameter) for table in tables for parameter in table.parameters()}
    inner = (parameter for name, parameter in module.named_parameters() if name not in outputs)
    return {id(p) for p in inner if p.ndim == 2 and min(p.shape) > 1} - embedded


class MuonWithAdamW(torch.optim.Optimizer):
    """An optimizer that uses Muon for parameters whose id is in `hidden`, and AdamW for others.

    Raises:
        UserError: this version of torch has no Muon. `step` also raises it if the model has no
            hidden weight matrices.
    """

    def __init__(
        self, groups: Sequence[dict[str, Any]], hidden: set[int], settings: Optimizer
    ) -> None:
        def part(*, is_hidden: bool) -> list[dict[str, Any]]:
            chosen = ([p for p in g["params"] if (id(p) in hidden) == is_hidden] for g in groups)
            return [{**g, "params": own} for g, own in zip(groups, chosen, strict=True) if own]

        momentum = settings.momentum or _MOMENTUM
        self._parts: list[torch.optim.Optimizer] = []
        if matrices := part(is_hidden=True):
            self._parts.append(
                torch.optim.Muon(matrices, momentum=momentum, adjust_lr_fn="match_rms_adamw")
            )
        self._has_matrices = bool(matrices)
        if others := part(is_hidden=False):
            betas = settings.betas[0], settings.betas[1]
            self._parts.append(torch.optim.AdamW(others, betas=betas))
        super().__init__([group for one in self._parts for group in one.param_groups], {})

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        """Run one Muon and AdamW update, and return the loss from `closure` if one is given."""
        # Not checked in __init__, because a resumed run first restores its saved Muon/AdamW split.
        if not self._has_matrices:
            raise UserError(
                "the muon optimizer updates the weight matrices of hidden linear or recurrent "
                "layers, but this model has no such trainable layers. Use adamw instead."
            )
        loss, groups = closure() if closure else None, iter(self.param_groups)
        for one in self._parts:
            # `load_state_dict` replaces `param_groups` and `state`, so pass them on in every step.
            one.param_groups, one.state = [next(groups) for _ in one.param_groups], self.state
            one.step()
        return loss
