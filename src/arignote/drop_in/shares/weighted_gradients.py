"""Under qsgd with `--shares`, scale this worker's gradients by its relative batch size.

The scaling happens as autograd accumulates each gradient, before the reducer sees it. So it is also
correct for gradient accumulation that ends in a short batch, and for custom communication hooks.
`shares.py` tracks the batches, as it does for the other rules.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any

from torch import Tensor, nn

from arignote.base import internals
from arignote.base.internals import reducer, reducer_passes
from arignote.base.internals.patches import Patch
from arignote.drop_in.shares.shares import WeightedSteps
from arignote.drop_in.unsupported import stop
from arignote.replica.gradients.factors import accumulator_of
from arignote.replica.gradients.passes import scaled
from arignote.session.process import current_share, process
from arignote.session.shares import Weighting, check_same_shares, division_among

_of_wrapper: weakref.WeakKeyDictionary[Any, WeightedGradients] = weakref.WeakKeyDictionary()


@internals.not_compiled
class WeightedGradients:
    """Hooks that scale the gradients of one DDP wrapper by this worker's relative batch size."""

    def __init__(self, ddp: Any, steps: WeightedSteps) -> None:
        self._steps = steps
        self._handles: list[Any] = []
        self.ids: set[int] = set()
        """The ids of the parameters that have these hooks."""
        self._frozen: list[nn.Parameter] = []
        """The parameters that get their hooks if the script unfreezes them."""
        self._accumulators: list[Any] = []
        self._of_layers: set[int] = set()
        self._factor: float | None = None
        self._has_new_batch = False
        self.is_weighted = weakref.WeakSet[nn.Module]()
        """The layers of SyncBatchNorm, whose gradients `_around_sync_norm` weights."""
        weakref.finalize(ddp, self.unhook).atexit = False
        weakref.finalize(ddp.module, steps.close).atexit = False

    def before_forward(self, ddp: Any, inputs: Any) -> None:
        """Register the gradient hooks if needed, and identify the batch of this forward pass."""
        if not self._handles:
            self._hook(ddp)
        if unfrozen := [parameter for parameter in self._frozen if parameter.requires_grad]:
            self._frozen = [parameter for parameter in self._frozen if not parameter.requires_grad]
            self._add_hooks(unfrozen)
        self._steps.before_forward(inputs)
        self._has_new_batch = True

    def _hook(self, ddp: Any) -> None:
        parameters = reducer.parameters_of_reducer(ddp).values()
        self.ids = set(map(id, parameters))
        # A module that is wrapped twice must be weighted once.
        for other in list(_of_wrapper.values()):
            if other is not self and not self.ids.isdisjoint(other.ids):
                other.unhook()
        layers = [layer for layer in ddp.module.modules() if isinstance(layer, nn.SyncBatchNorm)]
        self.is_weighted.update(layers)
        if layers:
            _patch_sync_norm()
        self._of_layers = {id(parameter) for layer in layers for parameter in layer.parameters()}
        self._frozen = reducer_passes.split_parameters(ddp)[1]
        self._add_hooks(parameters)

    def _add_hooks(self, parameters: Iterable[nn.Parameter]) -> None:
        for parameter in parameters:
            hook = partial(self._weigh, id(parameter) not in self._of_layers)
            # DDP does not keep the accumulator of an unfrozen parameter alive.
            self._accumulators.append(accumulator_of(parameter))
            self._handles.append(self._accumulators[-1].register_prehook(hook))

    def _weigh(self, is_due: bool, gradients: Sequence[Tensor | None]) -> tuple[Tensor] | None:
        if self._has_new_batch:
            self._has_new_batch = False
            self._steps.on_pass()
            self._factor = self._steps.share
        if self._factor is None or gradients[0] is None or not is_due:
            return None
        return (scaled(gradients[0], self._factor),)

    def unhook(self) -> None:
        """Remove the gradient hooks until the next forward pass."""
        self.ids = set()
        self.is_weighted.clear()
        self._accumulators.clear()
        while self._handles:
            self._handles.pop().remove()

    def close(self) -> None:
        """Remove the gradient hooks and stop tracking the data loaders."""
        self.unhook()
        self._steps.close()


def after_constructor(ddp: Any) -> None:
    """Start splitting batches unevenly for a new DDP wrapper. All ranks must call this."""
    workers = process().groups.workers
    if ddp.process_group.size() == workers.size:
        check_same_shares(workers)
    _begin(ddp, is_new=True)


def _begin(ddp: Any, *, is_new: bool) -> WeightedGradients | None:
    workers = process().groups.workers
    division = division_among(workers, is_new=is_new)
    if division is None:
        return None
    if ddp.process_group.size() != workers.size:
        _refuse(
            "uses DDP on a subset of the workers", "use a process group that includes all workers"
        )
    if reducer.uses_python_reducer(ddp):
        _refuse(
            "uses torch.compile with the Python reducer", "keep optimize_ddp at its default value"
        )
    # These options accumulate some gradients in places that the hooks do not reach.
    if reducer.delays_all_reduce(ddp) or ddp.mixed_precision is not None:
        _refuse(
            "passes mixed_precision or delay_all_reduce_named_params to DDP", "remove that argument"
        )
    steps = WeightedSteps(ddp.module, Weighting(division, workers))
    _of_wrapper[ddp] = WeightedGradients(ddp, steps)
    _watch_forward_passes()
    return _of_wrapper[ddp]


def _before_forward(ddp: Any, inputs: Any) -> None:
    # A copied wrapper did not run the constructor, so set it up here.
    weighted = _of_wrapper.get(ddp) or _begin(ddp, is_new=False)
    if reducer.has_joined(ddp):
        _refuse("uses join()", "give all workers the same number of batches")
    if weighted is not None:
        weighted.before_forward(ddp, inputs)


def _refuse(what: str, advice: str) -> None:
    division = division_among(process().groups.workers, is_new=False)
    assert division is not None
    stop(str(division.refusal(what, advice)))


def are_weighted(module: nn.Module) -> bool:
    """Return whether a DDP wrapper of `module` already has gradient weighting hooks."""
    return any(ddp.module is module for ddp in list(_of_wrapper))


def close_all() -> None:
    """Remove all gradient weighting hooks, because `auto` has switched to `trickle`."""
    while _of_wrapper:
        _of_wrapper.popitem()[1].close()


@cache
def _watch_forward_passes() -> None:
    reducer.patch_of_forward(_before_forward).hold()


@cache
def _patch_sync_norm() -> None:
    def wrap(original: Callable[..., Tensor]) -> Callable[..., Tensor]:
        return internals.not_compiled(lambda *arguments: _around_sync_norm(original, *arguments))

    Patch(lambda: nn.SyncBatchNorm, "forward", wrap).hold()


def _around_sync_norm(original: Callable[..., Tensor], layer: nn.Module, inputs: Tensor) -> Tensor:
    """Run a SyncBatchNorm layer with weighted gradients, as its backward pass sums over workers."""
    share = current_share()
    if share == 1 or not any(
        layer in weighting.is_weighted for weighting in list(_of_wrapper.values())
    ):
        return original(layer, inputs)
    if inputs.requires_grad:
        inputs = inputs.view_as(inputs)
        inputs.register_hook(lambda gradient: gradient / share)  # type: ignore[no-untyped-call]
    outputs = original(layer, inputs)
    if outputs.requires_grad:
        outputs.register_hook(lambda gradient: gradient * share)  # type: ignore[no-untyped-call]
    return outputs
