"""Tell listeners about the inputs of each DDP, FSDP or DeepSpeed forward pass with gradients."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import is_dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from arignote.base import internals
from arignote.base.internals import reducer
from arignote.base.internals.ddp import can_replace_reducer

Listener = Callable[[nn.Module, Any], None]
_MOST_DEPTH = 6
_listeners: list[Listener] = []


def listen(listener: Listener) -> internals.Holder:
    """Call `listener(module, inputs)` before each forward pass, until the result is removed."""
    _listeners.append(listener)
    releases = [_patch.hold().remove] if can_replace_reducer() else []
    return internals.Holder(partial(_listeners.remove, listener), *releases)


def report_inputs(module: nn.Module, inputs: Any) -> None:
    """Report the inputs of a forward pass to the listeners, if it computes gradients."""
    if _listeners and torch.is_grad_enabled():
        for listener in list(_listeners):
            listener(module, inputs)


def leaves(value: Any, depth: int = _MOST_DEPTH) -> Iterator[Any]:
    """Yield the leaves of a nested input, except scalars, which may just be step counters.

    A tensor that cannot be inspected is replaced by a plain `object`.
    """
    if isinstance(value, Tensor):
        is_plain = value.layout == torch.strided and not internals.is_wrapper(value)
        if not is_plain or value.is_nested or value.is_meta or value.is_quantized:
            yield object()
        elif value.numel() > 1:
            yield value
    elif isinstance(value, Mapping | list | tuple) and depth:
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from leaves(part, depth - 1)
    elif is_dataclass(value) and hasattr(value, "__dict__"):
        yield from leaves(vars(value), depth)
    elif not (value is None or isinstance(value, int | float)):
        yield value


def _before_wrapper(ddp: Any, inputs: Any) -> None:
    if not (_listeners and torch.distributed.is_initialized()):
        return
    # The workers of different groups may share a batch on purpose, as in tensor parallelism.
    if ddp.process_group.size() == torch.distributed.get_world_size():
        report_inputs(ddp.module, inputs)


_patch = reducer.patch_of_inputs(_before_wrapper)
