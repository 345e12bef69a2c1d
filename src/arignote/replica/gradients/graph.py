"""Intercept `torch.autograd.backward`, and run callbacks when the outermost backward pass ends.

A reentrant checkpoint runs a complete backward pass inside the outer one. A callback that is queued
there would run when the inner pass ends, which is too early.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.utils.checkpoint import CheckpointFunction

from arignote.base import internals
from arignote.replica.gradients import products, weighted

_postponed: list[Callable[[], None]] | None = None
"""The callbacks that wait for the end of an inner pass; None outside of one."""


def at_end_of_backward(callback: Callable[[], None]) -> None:
    """Run `callback` when the outermost backward pass ends."""
    if _postponed is None:
        internals.at_end_of_pass(callback)
    else:
        _postponed.append(callback)


def has_inner_backward(loss: torch.Tensor) -> bool:
    """Return whether the graph of `loss` uses reentrant activation checkpointing."""
    return any(
        internals.function_of(node) is CheckpointFunction for node in products.nodes_of(loss)
    )


def _backward(
    original: Callable[..., None],
    tensors: Any,
    grad_tensors: Any = None,
    retain_graph: bool | None = None,
    create_graph: bool = False,
    *arguments: Any,
    **options: Any,
) -> None:
    """Wrap `torch.autograd.backward` to install hooks and defer the callbacks of nested passes."""
    global _postponed
    weighted.mark_other_terms(tensors)
    is_first_inner = _postponed is None and internals.is_in_backward()
    callbacks: list[Callable[[], None]] = []
    hooks = []
    if not create_graph:
        hooks = products.delay(tensors)
    try:
        if is_first_inner:
            _postponed = callbacks
        original(tensors, grad_tensors, retain_graph, create_graph, *arguments, **options)
    finally:
        if is_first_inner:
            _postponed = None
        for hook in hooks:
            hook.remove()
    # The inner pass has ended, so these callbacks are now queued in the outer one.
    for callback in callbacks:
        internals.at_end_of_pass(callback)


watch = internals.patch_of_backward(_backward).hold
"""Patch `torch.autograd.backward` with `_backward` until `remove` is called on the result."""


@internals.assumption("its reentrant checkpoints")
def _inner_passes_are_seen() -> bool:
    """Check that a callback from within a reentrant checkpoint runs after the outer pass."""
    seen: list[str] = []

    def segment(inputs: torch.Tensor) -> torch.Tensor:
        outputs = inputs * 2
        if outputs.requires_grad:
            outputs.register_hook(lambda _: at_end_of_backward(lambda: seen.append("end")))  # type: ignore[no-untyped-call]
        return outputs

    inputs = torch.ones(1, device="cpu", requires_grad=True)
    holder = watch()
    inputs.register_hook(lambda _: seen.append("outer"))  # type: ignore[no-untyped-call]
    try:
        CheckpointFunction.apply(segment, False, inputs).backward()
    finally:
        holder.remove()
    return seen == ["outer", "end"]
