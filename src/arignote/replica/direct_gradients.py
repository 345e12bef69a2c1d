"""Large linear layers compute the gradient of their weight directly into the flat vector.

    dW = dY^T X        written to the place of W's gradient

Otherwise the operating system zeroes new memory for it, backward fills that, and a hook copies it:
four passes over the memory instead of one. The products are those of torch's own backward, with the
same bits.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.autograd.function import BackwardCFunction
from torch.utils.checkpoint import CheckpointFunction

from arignote.replica import factors
from arignote.replica.base import Place

MIN_ELEMENTS = 1 << 20
"""The minimum size of a weight. Smaller gradients are still in the cache when they are copied."""
_ALIGNMENT = 64
"""torch aligns its tensors to this many bytes. BLAS may round differently at other addresses."""


class DirectGradients:
    """The large `nn.Linear` layers of a module on the CPU.

    Args:
        places: the place of each parameter's gradient, by the id of the parameter.
    """

    def __init__(self, module: nn.Module, places: Mapping[int, Place]) -> None:
        self._layers: list[nn.Linear] = []
        self._views: dict[int, torch.Tensor] = {}
        for layer in module.modules():
            if type(layer) is not nn.Linear:
                continue
            place = places.get(id(layer.weight))
            if place is not None and _can_write_directly(place.view):
                self._layers.append(layer)
                self._views[id(layer.weight)] = place.view

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Replace the `forward` of the layers within the context, and restore it afterwards."""
        layers = [layer for layer in self._layers if "forward" not in vars(layer)]
        for layer in layers:
            vars(layer)["forward"] = partial(_forward, layer)
        try:
            yield
        finally:
            for layer in layers:
                del layer.forward

    def assign(self, loss: torch.Tensor) -> None:
        """Tell the layers in the graph of `loss` where to write; call it just before backward."""
        nodes = _custom_nodes(loss) if self._views else []
        custom = [node for node in nodes if node._forward_cls is not factors._Linear]
        # Other functions may run a backward of their own, as reentrant checkpoints do, which would
        # overwrite a gradient that autograd has not accumulated yet.
        if any(node._forward_cls is not _Linear for node in custom):
            return
        # If a weight is used several times, one use gets its place, and autograd adds the others.
        for key, node in {id(node.weight): node for node in custom}.items():
            # A user's hook may keep the gradient that it gets. One post-accumulate hook is ours.
            weight = node.weight
            hooked = weight._backward_hooks or len(weight._post_accumulate_grad_hooks or ()) > 1
            if key in self._views and not hooked:
                node.place = self._views[key]


def has_inner_backward(loss: torch.Tensor) -> bool:
    """Return whether backward runs a reentrant checkpoint, which may add a second gradient."""
    return any(node._forward_cls is CheckpointFunction for node in _custom_nodes(loss))


def _custom_nodes(loss: torch.Tensor) -> list[Any]:
    """Return the nodes of custom autograd functions that backward will run."""
    nodes, waiting = set[Any](), [loss.grad_fn]
    while waiting:
        node = waiting.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            waiting += (following for following, _ in node.next_functions)
    return [node for node in nodes if isinstance(node, BackwardCFunction)]


def _can_write_directly(view: torch.Tensor) -> bool:
    return (
        view.is_cpu
        and view.dtype in (torch.float32, torch.float64)
        and view.numel() >= MIN_ELEMENTS
        and min(view.shape) > 1
        and view.data_ptr() % _ALIGNMENT == 0
    )


def _forward(layer: nn.Linear, input: torch.Tensor) -> torch.Tensor:
    """Run `nn.Linear.forward`, using our backward only for an ordinary batch of vectors."""
    special = (
        not factors.is_ordinary(input)
        or input.ndim != 2
        or not input.is_contiguous()
        or torch.is_autocast_enabled("cpu")
        or factors.recording(input, layer.weight) is not None
    )
    linear: Any = factors.linear if special else _Linear.apply
    output: torch.Tensor = linear(input, layer.weight, layer.bias)
    return output


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, inputs: Any, weight: Any, bias: Any) -> torch.Tensor:
        for_inputs, for_weight, _ = context.needs_input_grad
        context.save_for_backward(inputs if for_weight else None, weight if for_inputs else None)
        context.weight, context.place = weight, None
        return F.linear(inputs, weight, bias)

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> Any:
        inputs, weight = context.saved_tensors
        for_inputs, for_weight, for_bias = context.needs_input_grad
        is_free = context.place is not None and context.weight.grad is None
        # Autograd keeps a gradient without copying it only if nothing else refers to the tensor.
        out = context.place.detach() if is_free else None
        return (
            gradient.mm(weight) if for_inputs else None,
            torch.mm(gradient.t(), inputs, out=out) if for_weight else None,
            gradient.sum(0) if for_bias else None,
        )
