"""An all-reduce (sum) that supports autograd, including higher-order derivatives.

Each worker calls backward on its own loss L_i, and its gradients are multiplied by a loss weight
w_i (`share` in the code) afterwards, when they are averaged. So the workers together differentiate
sum_i w_i L_i. If a worker uses y = sum_j x_j, and g_i = dL_i/dy, the gradient that worker j must
pass on to x_j is

    sum_i w_i g_i / w_j

That is again a sum over all workers, which gives the higher derivatives. A worker with w_j = 0
contributes nothing, not even a NaN, and propagates zero gradients.

The weights do not apply to a derivative that becomes part of the loss, such as a force or a
gradient penalty: `torch.autograd.grad(outputs.sum(), inputs, create_graph=True)` means the plain
sum of the outputs of all workers. There, every w_i that is not 0 is taken as 1.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from arignote.base import internals

_nodes: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""The all-reduce nodes of all live autograd graphs."""


def backward_has_a_sum() -> bool:
    """Return whether the current backward pass includes a differentiable all-reduce."""
    nodes = [reference() for reference in _nodes.valuerefs()]
    return any(map(internals.will_run, nodes))


@dataclass(frozen=True)
class SumOverWorkers:
    """A differentiable all-reduce (sum). All ranks must run both its forward and backward.

    Args:
        allreduce: returns the sum of a tensor over all workers as a new tensor, without autograd.
        share: returns w_i of the running backward pass; only the ratios between workers matter.
    """

    allreduce: Callable[[Tensor], Tensor]
    share: Callable[[], float]

    def __call__(self, values: Tensor) -> Tensor:
        total: Tensor = _Sum.apply(values, self)
        return total

    def backward(self, node: Any, gradient: Tensor, divisor: float = 1.0) -> Tensor:
        """Compute the input gradient of the all-reduce at autograd `node`, divided by `divisor`."""
        share = self.share()
        if share and _becomes_part_of_the_loss(node):
            share = 1.0
        return _times(self(_times(gradient, share)), float(share != 0)) / (share * divisor or 1.0)


class _Sum(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, values: Tensor, over: SumOverWorkers) -> Tensor:
        ctx.over, _nodes[id(ctx)] = over, ctx
        return over.allreduce(values.detach())

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return ctx.over.backward(ctx, gradient), None


def _times(values: Tensor, factor: float) -> Tensor:
    """Multiply `values` by `factor`, treating 0 * NaN as 0.

    The zeros stay connected to the graph, because every worker must take part in its backward pass.
    """
    if factor == 0:
        return values.masked_fill(values.new_ones((), dtype=torch.bool), 0)
    return values if factor == 1 else values * factor


def _becomes_part_of_the_loss(node: Any) -> bool:
    """Return whether this backward pass computes a loss term, such as a gradient penalty.

    Such a pass builds a graph for selected inputs, and reaches no parameter through `node`.
    """
    if not torch.is_grad_enabled() or not internals.is_for_chosen_inputs():
        return False
    waiting, seen = [node], set()
    while waiting:
        for earlier, _ in waiting.pop().next_functions:
            if earlier is None or earlier in seen:
                continue
            seen.add(earlier)
            waiting.append(earlier)
            is_parameter = isinstance(getattr(earlier, "variable", None), nn.Parameter)
            if is_parameter and internals.will_run(earlier):
                return False
    return True
