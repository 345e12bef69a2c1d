"""Track a script's FSDP models and their units (one unit for each call of `fully_shard`)."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from arignote.base import accelerator
from arignote.base.internals import fsdp as internals
from arignote.drop_in.fsdp import hosts, steps, with_qsgd
from arignote.drop_in.fsdp.gradients import average_now, wire_dtype
from arignote.drop_in.fsdp.shards import Shard

if TYPE_CHECKING:
    from arignote.drop_in.fsdp.frozen import FrozenShards
    from arignote.drop_in.fsdp.steps import ShardedSteps

models: WeakKeyDictionary[Model, None] = WeakKeyDictionary()
"""All models in creation order. A model that the script dropped may linger on some workers."""
_units: WeakValueDictionary[int, Unit] = WeakValueDictionary()
"""The units, keyed by module id. Each unit keeps its module alive through its FSDP state."""
_requires_grad = attrgetter("requires_grad")


class Unit:
    """A group of parameters that FSDP gathers and reduces together. FSDP's hook keeps it alive.

    Attributes:
        divisor: the factor passed to `set_gradient_divide_factor`, if any.
        script_hook: the hook passed to `set_all_reduce_hook`, if any.
        qsgd: the object that averages the unit's gradients while `qsgd` is active.
    """

    model: Model

    def __init__(self, module: nn.Module, qsgd: with_qsgd.Qsgd | None, *, is_hybrid: bool) -> None:
        self.state = internals.State(module)
        self.state.set_hook(self.after_reduce_scatter)
        self._is_hybrid = is_hybrid
        self.shards = list(map(Shard, self.state.holders()))
        self.divisor: float | None = None
        self.script_hook: Callable[[Tensor], None] | None = None
        self.qsgd = qsgd
        self._unsent: Tensor | None = None
        """Under qsgd, the gradients accumulated while the script has disabled the all-reduce."""

    def is_due(self, *, is_finalized: bool = False) -> bool:
        """Return whether the script expects this backward pass to fully synchronize gradients."""
        state = self.state
        has_ended = is_finalized or state.is_last_backward
        return has_ended and (state.requires_all_reduce or not self._is_hybrid)

    def after_reduce_scatter(self, gradients: Tensor) -> None:
        """Handle this worker's gradient shard after FSDP's reduce-scatter within the host."""
        is_first = self not in self.model.reduced
        self.model.reduced[self] = None
        if accelerator.is_gpu(gradients.device):
            # A hook moves FSDP's further work to another stream, and torch 2.13 may reuse this
            # memory before that stream has read it.
            accelerator.keep_for_current_stream(gradients)
        if self.divisor is not None:
            gradients.mul_(hosts.grid().everyone.size / self.divisor)
        if self.qsgd is not None and with_qsgd.is_running():
            self._send(self.qsgd, gradients)
        elif not steps.hosts_differ():
            self._plan_mean(gradients, is_first=is_first)
        if self.script_hook is not None:
            self.script_hook(gradients)

    def _send(self, qsgd: with_qsgd.Qsgd, gradients: Tensor) -> None:
        has_hooks = self._has_hooks()
        if self._unsent is not None:
            gradients.add_(self._unsent)
            self._unsent = None
        if not (has_hooks or self.is_due(is_finalized=True)):
            # Like hybrid sharding, keep these gradients out of `.grad` until the next all-reduce.
            self._unsent = gradients.clone()
            gradients.zero_()
            return
        reduction = internals.running_reduction()
        reached = set(map(id, reduction.holders)) if reduction else set()
        names = [shard.name for shard in self.shards if id(shard.holder) in reached]
        # Otherwise FSDP's own stream, or a hook, may still use `.grad` when we would add to it.
        can_wait = reduction is not None and self.is_due() and not has_hooks
        can_wait = can_wait and not internals.is_offloaded(self.shards[0].holder)
        qsgd.average(gradients, names, reduction if can_wait else None)

    def _plan_mean(self, gradients: Tensor, *, is_first: bool) -> None:
        trained = [shard for shard in self.shards if shard.parameter().requires_grad]
        dtype = wire_dtype(gradients.dtype)
        if self._has_hooks():
            # Hooks must see the global mean, so averaging cannot wait for the end of the pass.
            average_now(gradients, dtype)
            return
        # If averaging does not follow immediately, the script may read or reset `.grad` first.
        sets_aside = is_first and self.is_due()
        for shard in trained or self.shards:
            shard.is_new = True
            shard.wire_dtype = dtype
            if sets_aside:
                shard.set_earlier_aside()

    def _has_hooks(self) -> bool:
        parameters = (shard.parameter() for shard in self.shards)
        return self.script_hook is not None or any(map(internals.has_gradient_hooks, parameters))


class Model:
    """An outermost `fully_shard` module, together with all FSDP units nested in it."""

    def __init__(self, module: nn.Module, units: Sequence[Unit]) -> None:
        self.module = weakref.ref(module)
        self.name = type(module).__name__.removeprefix("FSDP")
        self.units = units
        self.shards = [shard for unit in units for shard in unit.shards]
        self.reduced: dict[Unit, None] = {}
        """The units whose reduced gradients have not been reported to the rule yet."""
        self._idle = [shard.holder for shard in self.shards]
        """FSDP's parameter objects for the shards that have no session yet."""
        self.is_agreed = False
        """Whether the hosts have synchronized the initial weights."""
        self.has_run = False
        self.loads_seen = 0
        self.frozen_check: FrozenShards | None = None
        self.steps: list[ShardedSteps] = []
        """One step tracker per session. Layers that are unfrozen later get another session."""

    def is_due(self, *, is_finalized: bool = False) -> bool:
        """Return whether the model has new gradients that must be synchronized now."""
        return any(unit.is_due(is_finalized=is_finalized) for unit in self.reduced)

    def without_session(self) -> list[Shard]:
        """Return the trainable shards that no rule synchronizes yet."""
        # This runs in every step, so the fast path avoids a Python call per frozen parameter.
        if not any(map(_requires_grad, map(internals.sharded_parameter, self._idle))):
            return []
        self._idle = [shard.holder for shard in self.shards if shard.view is None]
        return [
            shard for shard in self.shards if shard.view is None and shard.parameter().requires_grad
        ]


def add(modules: Sequence[nn.Module], qsgd: with_qsgd.Qsgd | None, *, is_hybrid: bool) -> Unit:
    """Register a `fully_shard` call as a unit, and merge nested units into its model."""
    layers = [layer for module in modules for layer in module.modules()]
    inner = list(dict.fromkeys(filter(None, map(unit_of, layers))))
    new: list[Any] = [
        module for module in modules if not unit_of(module) and isinstance(module, FSDPModule)
    ]
    unit = Unit(new[0], qsgd, is_hybrid=is_hybrid)
    _units.update({id(module): unit for module in new})
    for inner_unit in inner:
        models.pop(inner_unit.model, None)
    model = Model(new[0], [*inner, unit])
    models[model] = None
    for member in model.units:
        member.model = model
    # Use the module's parameter order, so that one worker per host gives the same result as DDP.
    named = [pair for module in modules for pair in module.named_parameters()]
    places = {id(parameter): (number, name) for number, (name, parameter) in enumerate(named)}
    for shard in model.shards:
        shard.number, shard.name = places.get(id(shard.parameter()), (len(named), shard.name))
    model.shards.sort(key=lambda shard: shard.number)
    return unit


def unit_of(module: nn.Module) -> Unit | None:
    """Return the FSDP unit of `module`, or None if Arignote did not shard it."""
    return _units.get(id(module))


def install() -> None:
    """Intercept FSDP's setters for the gradient divide factor and the all-reduce hook."""
    internals.replace_method(FSDPModule, "set_gradient_divide_factor", _set_divisor)
    internals.replace_method(FSDPModule, "set_all_reduce_hook", _set_hook)


def _set_divisor(original: Any, module: nn.Module, factor: float) -> None:
    if unit := unit_of(module):
        # Apply the factor ourselves. With one worker per host, torch would divide by it twice.
        unit.divisor = factor
    else:
        original(module, factor)


def _set_hook(original: Any, module: nn.Module, hook: Any, **options: Any) -> None:
    if unit := unit_of(module):
        unit.script_hook = hook
        if unit.qsgd is not None:
            unit.qsgd.has_script_hook = True
        hook = unit.after_reduce_scatter
    original(module, hook, **options)
