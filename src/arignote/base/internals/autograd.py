"""Wrappers around private APIs of the autograd engine, the profiler and parameter hooks."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from types import FrameType
from typing import Any

from arignote.base.internals.assumptions import assumption, small_parameter, works
from arignote.base.lazy import torch

_MOST_DEPTH = 6


def _core() -> Any:
    return torch._C


def is_in_backward() -> bool:
    """Return whether the caller is running inside a backward pass."""
    core: Any = torch._C
    return bool(core._current_graph_task_id() >= 0)


def frame_of_main_thread() -> FrameType | None:
    """Return the main thread's current stack frame. On a GPU, backward runs in another thread."""
    return sys._current_frames().get(threading.main_thread().ident or 0)


def is_for_chosen_inputs() -> bool:
    """Return whether this backward pass was started by `autograd.grad` or with `inputs=...`."""
    return not torch.autograd._is_checkpoint_valid()  # type: ignore[no-untyped-call]


def at_end_of_pass(callback: Callable[[], None]) -> None:
    """Run `callback` when the current (possibly nested) backward pass ends."""
    public = getattr(torch.autograd.graph, "queue_callback", None)
    (public or torch.autograd.Variable._execution_engine.queue_callback)(callback)


def will_run(node: Any) -> bool:
    """Return whether the running backward pass computes the gradient of `node`."""
    try:
        return node is not None and bool(_core()._will_engine_execute_node(node))
    except RuntimeError:
        return True  # Torch raises this error only for the inputs of `autograd.grad`.


def function_of(node: Any) -> type | None:
    """Return the `torch.autograd.Function` that created `node`, or None for a built-in node."""
    return getattr(node, "_forward_cls", None)


def nodes_of_outputs(outputs: Any) -> list[Any]:
    """Return the autograd nodes of the tensors in a module's nested outputs."""
    nodes: list[Any] = []
    level = [outputs]
    for _ in range(_MOST_DEPTH):
        values, level = level, []
        for value in values:
            if isinstance(value, torch.Tensor):
                # An in-place operation replaces the node of a view, but keeps that of its base.
                nodes += filter(None, (value.grad_fn, getattr(value._base, "grad_fn", None)))
            elif isinstance(value, list | tuple):
                level += value
            elif isinstance(value, Mapping):
                level += value.values()
            elif is_dataclass(value):
                level += getattr(value, "__dict__", {}).values()
    return nodes


def has_tensor_hooks(parameter: torch.Tensor) -> bool:
    """Return whether `parameter` has a `register_hook` hook. If torch cannot tell, assume so."""
    return not works("hooks") or bool(parameter._backward_hooks)


def has_later_hooks(parameter: torch.Tensor) -> bool:
    """Return whether `parameter` may have post-accumulate-grad hooks besides Arignote's hook."""
    return not works("hooks") or len(parameter._post_accumulate_grad_hooks or ()) > 1


def unprofiled(call: Callable[..., Any], *arguments: Any) -> Any:
    """Return `call(*arguments)`, with the profiler's recording disabled during the call.

    If a record ends after the profiler has stopped, torch writes into memory that it has freed.
    """
    core: Any = torch._C
    core._autograd._enable_record_function(False)
    try:
        return call(*arguments)
    finally:
        core._autograd._enable_record_function(True)


@assumption("its profiler")
def _records_can_be_turned_off() -> bool:
    return bool(unprofiled(abs, -1) == 1)


@assumption("autograd's engine")
def _engine_answers() -> bool:
    class Twice(torch.autograd.Function):
        forward = backward = staticmethod(lambda context, values: 2 * values)  # type: ignore[assignment]

    used: Any = Twice.apply(small_parameter())
    unused, seen = small_parameter() * 2, list[object]()

    def hook(_: object) -> None:
        at_end_of_pass(lambda: seen.append("end"))
        seen.extend([is_in_backward(), will_run(used.grad_fn), will_run(unused.grad_fn)])

    used.register_hook(hook)
    used.sum().backward()
    return seen == [True, True, False, "end"] and function_of(used.grad_fn) is Twice


@assumption("the kinds of backward passes")
def _kinds_of_passes_differ() -> bool:
    parameter, seen = small_parameter(), list[bool]()
    loss: Any = parameter.sum()
    loss.register_hook(lambda _: seen.append(is_for_chosen_inputs()))
    torch.autograd.grad(loss, parameter, retain_graph=True)
    loss.backward()
    return seen == [True, False] and works("autograd's engine")


@assumption("hooks")
def _hooks_are_counted() -> bool:
    parameter: Any = small_parameter()
    parameter.register_hook(id)
    parameter.register_post_accumulate_grad_hook(id)
    return len(parameter._backward_hooks) == len(parameter._post_accumulate_grad_hooks) == 1
