"""Access to the backward passes of torch's DDP reducer, for `drop_in/ddp/missed_gradients.py`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from arignote.base.internals import reducer
from arignote.base.internals.compiler import not_compiled
from arignote.base.internals.ddp import has_our_reducer
from arignote.base.internals.patches import Patch
from arignote.base.lazy import torch


def has_torch_reducer(ddp: Any) -> bool:
    """Return whether torch's C++ reducer averages the gradients of a DDP module."""
    is_replaced = has_our_reducer(ddp) or reducer.uses_python_reducer(ddp)
    return hasattr(ddp, "reducer") and not is_replaced


def split_parameters(ddp: Any) -> tuple[list[torch.nn.Parameter], list[torch.nn.Parameter]]:
    """Return the reducer's parameters in its order, and those that it omits as frozen."""
    trained = reducer.parameters_of_reducer(ddp)
    named = [
        item for item in ddp.module.named_parameters() if item[0] not in ddp.parameters_to_ignore
    ]
    return (
        [parameter for name, parameter in named if name in trained],
        [parameter for name, parameter in named if name not in trained],
    )


def patch_of_expected_passes(expect: Callable[[Any], None]) -> Patch:
    """Return a patch that calls `expect(reducer)` if the next backward pass will synchronize.

    DDP's forward pass does not show this, because Lightning also prepares the reducer directly.
    """

    def wrap(original: Any) -> Any:
        def prepare_for_backward(own: Any, *arguments: Any) -> None:
            original(own, *arguments)
            expect(own)

        return not_compiled(prepare_for_backward)

    distributed: Any = torch.distributed
    return Patch(lambda: distributed.Reducer, "prepare_for_backward", wrap)


def expect_pass(ddp: Any) -> None:
    """Make the reducer synchronize the gradients that arrive from now on."""
    ddp.reducer._rebuild_buckets()  # The reducer expects this between its first two passes.
    ddp.reducer.prepare_for_backward([])


def mark_ready(ddp: Any, indices: Sequence[int], backward: Callable[..., None]) -> None:
    """Let the reducer finish a pass without new gradients for its parameters at `indices`.

    The reducer uses a parameter's present gradient, or zeros if it has none.
    """

    def mark(_: object) -> None:
        for index in indices:
            ddp.reducer._autograd_hook(index)

    # The reducer finishes in a callback of autograd, which needs a running backward pass.
    root: Any = torch.zeros((), device="cpu", requires_grad=True)
    root.register_hook(mark)
    backward(root)


def feature_against_late_averaging(ddp: Any, parameters: Sequence[torch.Tensor]) -> str:
    """Name a feature that prevents averaging `parameters` after backward, or return ""."""
    if reducer.has_joined(ddp):
        return "join()"
    if ddp.mixed_precision is not None:
        return "DDP's mixed_precision option"
    steps_early = any(hasattr(one, "_in_backward_optimizers") for one in parameters)
    return "an optimizer that steps in the backward pass" if steps_early else ""
