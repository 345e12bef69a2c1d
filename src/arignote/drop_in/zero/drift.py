"""Stop a DeepSpeed run if the weights diverge between hosts, which cannot happen in plain ZeRO.

Before steps 1, 2, 4 and so on, the workers all-reduce the minimum and maximum of a sample of their
weights. They read the result one step later, to avoid a GPU synchronization.

Under `trickle`, the trained weights differ by design, so the rule's common weights are compared.
Frozen ZeRO-3 partitions may hold a moving average there, so they only cause a warning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import nn

from arignote.base import wording
from arignote.base.accelerator import Reading
from arignote.base.internals import deepspeed
from arignote.base.rule_names import rule_option
from arignote.comm.waiting import say
from arignote.drop_in.checks.weight_check import Layout, Values, differing
from arignote.drop_in.unsupported import equal_weights_rule, stop
from arignote.replica.probe import can_sample, sample

if TYPE_CHECKING:
    from arignote.drop_in.zero.with_trickle import Trickling

_RARELY = 256
"""The largest interval, in steps, between two comparisons."""
_ELEMENTS = 16
"""A sample has at most this many elements of each tensor."""
_COMMON_ELEMENTS = 4096
_COMMON = "trickle's shared copy of the weights"


class Drift:
    """Checks that a module's weights stay equal across the ranks of `group`."""

    def __init__(self, group: Any, device: torch.device) -> None:
        self._group = group
        self._device = device
        self._steps = 0
        self._taken: tuple[Layout, Reading] | None = None
        self._first: tuple[Layout, Values] | None = None
        self._equal_after = 0
        """The last step after which the weights were found to be equal."""
        self._has_warned = False

    def before_step(self, module: nn.Module, trickling: Trickling | None = None) -> None:
        """Check the previous weight sample, and take a new one if due. All ranks must call this."""
        if self._taken is not None:
            self._compare(module, *self._taken)
        self._steps = steps = self._steps + 1
        is_due = steps & (steps - 1) == 0 or steps % _RARELY == 0
        self._taken = self._take(module, trickling) if is_due else None

    def _take(
        self, module: nn.Module, trickling: Trickling | None
    ) -> tuple[Layout, Reading] | None:
        # Skip unpartitioned frozen weights, which plain DeepSpeed also replicates without syncing.
        parts = {
            name: sample(part, _ELEMENTS)
            for name, weight in module.named_parameters()
            if (
                trickling is None
                if weight.requires_grad
                else deepspeed.group_of(weight) is not None
            )
            if can_sample(part := deepspeed.stored_part(weight)) and part.is_floating_point()
        }
        if trickling is not None:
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

    def _compare(self, module: nn.Module, layout: Layout, reading: Reading) -> None:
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
        elif _COMMON in layout.names and _COMMON not in names:
            self._warn_about_frozen(module, names)
        else:
            names = [_COMMON] if _COMMON in names else names
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            stop(
                f"the weights differ between hosts before step {self._steps} (in "
                f"{names[0]}{more}). Make sure that all workers load the same checkpoint, use the "
                "same learning rate and modify the weights in the same way. If your script needs "
                f"them to differ, run it without {rule_option()} instead."
            )

    def _warn_about_frozen(self, module: nn.Module, names: list[str]) -> None:
        if not self._has_warned and dist.get_rank() == 0:
            title = f"DeepSpeed({type(module).__name__})"
            steps = self._equal_after, self._steps - 1
            workers = "the first host", "another host"
            say(wording.frozen_weights_differ(title, names, workers, steps, equal_weights_rule()))
        self._has_warned = True
