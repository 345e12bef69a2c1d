"""Fused CPU kernels for SGD, Adam and AdamW that also average the workers' gradients.

For each cache-sized block of elements, with g_i the gradients of p workers:

    g <- (g_0 + g_1 + ... + g_{p-1}) * (1/p), followed by the optimizer's update

The operations are ordered and rounded as in torch.optim, with fused multiply-add if the CPU has it.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache, lru_cache, partial
from typing import Any

import numpy as np
import torch

from arignote.base.internals import materialized
from arignote.base.jit import jit, jit_contract
from arignote.comm.row_mean import mean_of_block

BLOCK = 4096
MIN_ELEMENTS = 1 << 20
"""Smaller models fit in the CPU cache, where PyTorch's multi-pass update is already cheap."""
_MAX_THREADS = 2
"""The fused update is single-threaded. With more threads than this, PyTorch is just as fast."""
_UNSUPPORTED = ("amsgrad", "capturable", "differentiable", "foreach", "fused", "maximize")
"""Optimizer options that make us fall back to PyTorch's update."""


@jit_contract
def _add(x: Any, y: Any, alpha: Any) -> None:
    """Compute `x += alpha * y` in place, with the same rounding as PyTorch's `add_`."""
    for i in range(x.size):
        x[i] += alpha * y[i]


@jit
def _scale(x: Any, factor: Any) -> None:
    for i in range(x.size):
        x[i] *= factor


@jit
def _sgd(
    rows: Any, start: int, weights: Any, buffer: Any, is_new: bool, nesterov: bool, numbers: Any
) -> None:
    """Apply an SGD step to `weights`, using the mean of the gradient `rows` from offset `start`."""
    scale, rate, momentum, undamped, decay = numbers
    mean = np.empty(BLOCK, weights.dtype)
    for low in range(0, weights.size, BLOCK):
        x = weights[low : low + BLOCK]
        g = mean[: x.size]
        mean_of_block(rows, start + low, scale, g)
        if decay != 0:
            _add(g, x, decay)
        if momentum != 0:
            v = buffer[low : low + BLOCK]
            if is_new:
                # Torch starts the momentum with the first gradient, without dampening.
                for i in range(v.size):
                    v[i] = g[i]
            else:
                _scale(v, momentum)
                _add(v, g, undamped)
            if nesterov:
                _add(g, v, momentum)
            else:
                g = v
        _add(x, g, -rate)


@jit_contract
def _moments(g: Any, first: Any, second: Any, numbers: Any) -> None:
    """Update Adam's first and second moments, rounding like PyTorch's `lerp_` and `addcmul_`."""
    weight, rest, value = numbers
    for i in range(g.size):
        # Torch's lerp chooses between these two forms, which round differently.
        if abs(weight) < 0.5:
            first[i] += weight * (g[i] - first[i])
        else:
            first[i] = g[i] - (g[i] - first[i]) * rest
    for i in range(g.size):
        second[i] += value * g[i] * g[i]


@jit
def _adam(
    rows: Any, start: int, weights: Any, first: Any, second: Any, decoupled: bool, numbers: Any
) -> None:
    """Update Adam's moments and apply weight decay. `_move` then applies the weight update."""
    scale, decay, weight, rest, beta2, value = numbers
    mean = np.empty(BLOCK, weights.dtype)
    for low in range(0, weights.size, BLOCK):
        x = weights[low : low + BLOCK]
        g = mean[: x.size]
        m = first[low : low + BLOCK]
        v = second[low : low + BLOCK]
        mean_of_block(rows, start + low, scale, g)
        if decoupled:
            _scale(x, decay)
        elif decay != 0:
            _add(g, x, decay)
        _scale(v, beta2)
        _moments(g, m, v, (weight, rest, value))


@jit
def _move(x: Any, first: Any, root: Any, numbers: Any) -> None:
    """Apply the Adam update to the weights `x`. `root` is the square root of the second moment."""
    correction, epsilon, rate = numbers
    for i in range(x.size):
        x[i] -= rate * first[i] / (root[i] / correction + epsilon)


def supports(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether `update` supports this optimizer, with its current options."""
    kind = type(optimizer)
    return (
        kind in (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
        and not any(group.get(name) for group in optimizer.param_groups for name in _UNSUPPORTED)
        and not any(torch.is_tensor(group["lr"]) for group in optimizer.param_groups)
        and _rounds_like_torch(kind)
    )


@cache
def _rounds_like_torch(kind: type[torch.optim.Optimizer]) -> bool:
    """Return whether `update` matches PyTorch's optimizer bit for bit on this machine."""
    options: dict[str, Any] = {"lr": 0.1, "weight_decay": 0.01}
    if kind is torch.optim.SGD:
        options |= {"momentum": 0.9, "nesterov": True}
    random = torch.Generator().manual_seed(0)
    # This size covers a full block and a partial one.
    theirs = torch.randn(BLOCK + 3, generator=random, device="cpu")
    mine = theirs.clone()
    state = dict[str, Any]()
    optimizer = kind([theirs], **options)
    for _ in range(3):
        theirs.grad = torch.randn(theirs.shape, generator=random, device="cpu")
        update(kind, optimizer.param_groups[0], mine, state, theirs.grad.numpy()[None], 0)
        optimizer.step()
    return torch.equal(mine, theirs)


@lru_cache(maxsize=8)
def _rounded(dtype: np.dtype[Any], *numbers: float) -> tuple[Any, ...]:
    """Cast hyperparameters to `dtype`, with caching because a parameter group shares them."""
    return tuple(map(dtype.type, numbers))


def _flat(tensor: torch.Tensor) -> Any:
    return tensor.detach().numpy().reshape(-1)


def step(optimizer: torch.optim.Optimizer) -> None:
    """Run an optimizer step, with the fused kernels if they are supported and faster.

    The fused kernels do not call the optimizer's step hooks.
    """
    trained = [
        (group, parameter)
        for group in optimizer.param_groups
        for parameter in group["params"]
        if parameter.grad is not None
    ]
    is_faster = (
        torch.get_num_threads() <= _MAX_THREADS
        and sum(parameter.numel() for _, parameter in trained) >= MIN_ELEMENTS
    )
    # A scheduler may have wrapped step().
    if not (
        is_faster
        and "step" not in vars(optimizer)
        and supports(optimizer)
        and all(_is_plain(p, optimizer.state.get(p, {})) for _, p in trained)
    ):
        optimizer.step()
        return
    for group, parameter in trained:
        state = optimizer.state.get(parameter, {})
        rows = _flat(materialized(parameter.grad))[None]
        update(type(optimizer), group, parameter, state, rows, 0)
        if state:
            optimizer.state[parameter] = state


def _is_plain(parameter: torch.Tensor, state: Mapping[str, Any]) -> bool:
    """Return whether the kernels, which check no bounds, can safely update this parameter."""
    return parameter.dtype in (torch.float32, torch.float64) and all(
        torch.is_tensor(value)
        and value.is_cpu
        and value.is_contiguous()
        and (value.shape, value.dtype) == (parameter.shape, parameter.dtype)
        for value in (parameter, parameter.grad, *(state[key] for key in state if key != "step"))
    )


def update(
    kind: type[torch.optim.Optimizer],
    group: Mapping[str, Any],
    tensor: torch.Tensor,
    state: dict[str, Any],
    rows: Any,
    start: int,
    factor: float = 1.0,
) -> None:
    """Apply one step of optimizer class `kind` to `tensor`, using the mean gradient of `rows`.

    Args:
        group: the hyperparameters.
        tensor: contiguous, on the CPU, in float32 or float64.
        rows: the gradients of the workers, of shape (workers, elements); contiguous.
        start: where the gradient of `tensor` begins in a row.
        factor: multiplies the mean, to clip it.
    """
    weights = _flat(tensor)
    rounded = partial(_rounded, weights.dtype)
    scale = factor / len(rows)
    rate = float(group["lr"])
    decay = float(group["weight_decay"])
    if kind is torch.optim.SGD:
        momentum = float(group["momentum"])
        # Without momentum the loop ignores the buffer, but it still needs an array of this type.
        buffer = weights
        is_new = "momentum_buffer" not in state
        if momentum:
            if is_new:
                state["momentum_buffer"] = torch.empty_like(tensor)
            buffer = _flat(state["momentum_buffer"])
        numbers = rounded(scale, rate, momentum, 1 - group["dampening"], decay)
        _sgd(rows, start, weights, buffer, is_new, group["nesterov"], numbers)
        return
    if not state:
        state["step"] = torch.tensor(0.0, device="cpu")
        state["exp_avg"] = torch.zeros_like(tensor)
        state["exp_avg_sq"] = torch.zeros_like(tensor)
    state["step"] += 1
    count = state["step"].item()
    (beta1, beta2) = group["betas"]
    decoupled = kind is torch.optim.AdamW or group.get("decoupled_weight_decay", False)
    weight = weights.dtype.type(1 - beta1)
    first = _flat(state["exp_avg"])
    second = _flat(state["exp_avg_sq"])
    # AdamW multiplies the weights by this number. Adam adds this multiple of them to the gradient.
    shrink = 1 - rate * decay if decoupled else decay
    numbers = rounded(scale, shrink, weight, 1 - weight, beta2, 1 - beta2)
    _adam(rows, start, weights, first, second, decoupled, numbers)
    # Use PyTorch's square root to match it bitwise, because it is not always correctly rounded.
    root = _flat(state["exp_avg_sq"].sqrt())
    numbers = rounded((1 - beta2**count) ** 0.5, group["eps"], rate / (1 - beta1**count))
    _move(weights, first, root, numbers)
