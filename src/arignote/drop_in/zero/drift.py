"""Check that the hosts of a DeepSpeed run apply the same updates to the same weights.

The optimizers' settings are compared before the first update. If the weights diverge later under
`qsgd`, as they can with stochastic rounding, they are reset to the first host's values. The run
then stops only if the settings differ too.

Before steps 1, 2, 4 and so on, the workers all-reduce the minimum and maximum of a sample of their
weights. They read the result one step later, to avoid a GPU synchronization.

Under `trickle`, the trained weights differ by design, so the rule's common weights are compared,
and a difference stops the run. Frozen ZeRO-3 partitions that differ only cause a warning if they
may hold a moving average, or if the user has selected `trickle` explicitly.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import nn

from arignote.base import rule_names, wording
from arignote.base.accelerator import Reading
from arignote.base.internals import deepspeed, deepspeed_masters
from arignote.base.rule_names import rule_option
from arignote.comm.waiting import say
from arignote.drop_in.checks.frozen_changes import FrozenChanges
from arignote.drop_in.checks.optimizer_settings import (
    STEP_COUNT,
    Group,
    has_learning_rate,
    settings_of,
)
from arignote.drop_in.checks.same_optimizers import OptimizerCheck
from arignote.drop_in.checks.weight_check import Layout, Values, differing
from arignote.drop_in.qsgd.start import broadcast_differing_
from arignote.drop_in.unsupported import equal_weights_rule, stop
from arignote.drop_in.zero import hosts
from arignote.replica.probe import can_sample, sample

if TYPE_CHECKING:
    from arignote.drop_in.zero.with_trickle import Trickling

_RARELY = 256
"""The largest interval, in steps, between two comparisons."""
_AFTER_BROADCAST = 8
"""The interval after a broadcast. As under FSDP, it limits the traffic that drift can cause."""
_ELEMENTS = 16
"""A sample has at most this many elements of each tensor."""
_COMMON_ELEMENTS = 4096
_COMMON = "trickle's shared copy of the weights"


class Drift:
    """Checks that an engine's weights stay equal across the ranks of `group`."""

    def __init__(self, group: Any, device: torch.device, *, has_local_steps: bool) -> None:
        self._ranks = dist.get_process_group_ranks(group)
        self._optimizers = OptimizerCheck(self._ranks, has_local_steps=has_local_steps)
        self.has_compared_rates = False
        """Whether the optimizers have been compared at a learning rate other than 0."""
        self._group = group
        self._device = device
        self._steps = 0
        self._next = 1
        self._interval = 1
        self._taken: tuple[Layout, Reading] | None = None
        self._first: tuple[Layout, Values] | None = None
        self._equal_after = 0
        """The last step after which the weights were found to be equal."""
        self._changes: FrozenChanges[str] | None = None
        self._has_warned = False
        self._has_broadcast = False

    def compare_optimizers(self, engine: Any) -> None:
        """Compare the optimizers in the first step, and in the first step with a learning rate."""
        is_first = not self._optimizers.comparisons
        self.has_compared_rates = has_learning_rate(engine.basic_optimizer)
        if is_first or self.has_compared_rates:
            self._optimizers.before_update(_groups_of(engine))

    def before_step(self, engine: Any, trickling: Trickling | None = None) -> None:
        """Check the previous weight sample, and take a new one if due. All ranks must call this."""
        if self._taken is not None:
            self._compare(engine, *self._taken)
        self._steps += 1
        self._taken = None
        if self._steps == self._next:
            self._next += self._interval
            self._interval = min(2 * self._interval, _RARELY)
            self._taken = self._take(engine, trickling)

    def _take(self, engine: Any, trickling: Trickling | None) -> tuple[Layout, Reading] | None:
        module = engine.module
        # The rule also trains a layer that the script has frozen for a while.
        trained = deepspeed_masters.trained_ids(engine.optimizer) if trickling else set()
        # Skip unpartitioned frozen weights, which plain DeepSpeed also replicates without syncing.
        parts = {
            name: sample(part, _ELEMENTS)
            for name, weight in module.named_parameters()
            if (
                trickling is None
                if weight.requires_grad or id(weight) in trained
                else deepspeed.group_of(weight) is not None
            )
            if can_sample(part := deepspeed.stored_part(weight)) and part.is_floating_point()
        }
        if trickling is not None:
            if self._changes is None and rule_names.is_chosen_by_auto():
                self._changes = FrozenChanges(_parts_of(module, are_trained=False))
            (common,) = trickling.rule.common_state()
            parts[_COMMON] = sample(common, _COMMON_ELEMENTS)
            # The all-reduce below would wait forever for a host that does not begin this step.
            trickling.any_host(False)
        if not parts:
            return None
        precisions = [torch.finfo(part.dtype).eps for part in parts.values()]
        layout = Layout(list(parts), list(map(len, parts.values())), precisions)
        moved = [part.float().to(self._device, non_blocking=True) for part in parts.values()]
        rounds = torch.full((1,), trickling.slots.rounds if trickling else 0, device=self._device)
        own = torch.cat([*moved, rounds]).nan_to_num_(0, 0, 0)
        # A single MAX all-reduce also yields the minimum, from the negated values.
        bounds = torch.stack([own, -own])
        dist.all_reduce(bounds, dist.ReduceOp.MAX, self._group)
        return layout, Reading(bounds)

    def _compare(self, engine: Any, layout: Layout, reading: Reading) -> None:
        bounds = reading.get().numpy()
        if bounds[:, -1].sum():
            return  # The common weights are only equal after the same number of rounds.
        largest, negated = bounds[:, :-1]
        if self._first is None or self._first[0] != layout:
            self._first = layout, largest
        names = differing(largest, -negated, layout, self._first[1])
        # The sample was taken in the previous step, before its update.
        if not names:
            self._equal_after = self._steps - 1
        elif _COMMON not in layout.names:
            self._resynchronize(engine, names)
        elif _COMMON not in names:
            self._report_frozen(engine.module, names)
        else:
            stop(
                f"the weights differ between hosts before step {self._steps} (in {_COMMON}). Make "
                "sure that all workers load the same checkpoint, use the same learning rate and "
                "modify the weights in the same way. If your script needs them to differ, run it "
                f"without {rule_option()} instead."
            )

    def _resynchronize(self, engine: Any, names: list[str]) -> None:
        self._optimizers.after_divergence(_groups_of(engine))
        if not self._has_broadcast and dist.get_rank() == 0:
            say(wording.weights_diverged(f"DeepSpeed({type(engine.module).__name__})", names))
        self._has_broadcast = True
        parts = [
            deepspeed.stored_part(weight)
            for weight in engine.module.parameters()
            if weight.requires_grad or deepspeed.group_of(weight) is not None
        ]
        weights = list(filter(can_sample, parts))
        broadcast_differing_(weights, self._ranks[0], self._group, self._device)
        # The next update overwrites the model with the master weights, which may be partitioned.
        if (peers := hosts.grid().peers) is not None:
            source = dist.get_global_rank(peers, 0)
            broadcast_differing_(_masters_of(engine), source, peers, self._device)
        self._next = self._steps + _AFTER_BROADCAST
        self._interval = _AFTER_BROADCAST

    def _report_frozen(self, module: nn.Module, names: list[str]) -> None:
        if self._has_warned:
            return
        self._has_warned = True
        frozen, trained = (_parts_of(module, are_trained=one) for one in (False, True))
        changes = self._changes
        is_error = bool(changes and not changes.may_be_average(names, frozen, trained.values()))
        title = f"DeepSpeed({type(module).__name__})"
        facts = names, ("the first host", "another host"), (self._equal_after, self._steps - 1)
        option = equal_weights_rule()
        message = wording.frozen_weights_differ(title, *facts, option, is_error=is_error)
        if is_error:
            stop(message)
        if dist.get_rank() == 0:
            say(message)


def _parts_of(module: nn.Module, *, are_trained: bool) -> dict[str, torch.Tensor]:
    """Return this worker's ZeRO-3 partitions of the trained or of the frozen parameters."""
    return {
        name: deepspeed.stored_part(weight)
        for name, weight in module.named_parameters()
        if weight.requires_grad == are_trained and deepspeed.group_of(weight) is not None
    }


def _groups_of(engine: Any) -> list[Group]:
    """Describe the parameter groups by their positions, since ZeRO has replaced their tensors."""
    optimizer, steps = engine.basic_optimizer, engine.global_steps
    count = {STEP_COUNT: [float(steps)]}
    name = type(optimizer).__name__
    return [
        Group(number, name, number, count | settings_of(group, is_new=not steps))
        for number, group in enumerate(optimizer.param_groups)
    ]


def _masters_of(engine: Any) -> list[torch.Tensor]:
    """Return the tensors that this worker's optimizer updates."""
    zero = engine.optimizer
    if deepspeed.has_partitions(zero) and not deepspeed_masters.missing_attribute(zero):
        masters = deepspeed_masters.flat_tensors(zero)
    else:
        masters = [one for group in engine.basic_optimizer.param_groups for one in group["params"]]
    return [master.detach() for master in masters]
