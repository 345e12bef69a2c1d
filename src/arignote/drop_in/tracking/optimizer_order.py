"""Determine which optimizers train a DDP module, and which of them is the last in each step."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING

import torch
from torch.optim import Optimizer

from arignote.drop_in.unsupported import equal_weights_rule, refuse
from arignote.replica.views import local

if TYPE_CHECKING:
    from arignote.session.session import Session

_RECENT_STEPS = 16
"""An optimizer that took none of this many recent steps is idle. The value is an estimate."""


def parameter_ids(optimizer: Optimizer) -> set[int]:
    """Return the ids of the tensors that `optimizer` updates."""
    return {
        id(local(parameter)) for group in optimizer.param_groups for parameter in group["params"]
    }


class Optimizers:
    """Registers a module's optimizers with its session, and tracks which one steps last.

    The rule runs in the step of the last optimizer. A script may step its optimizers in any order,
    and may keep one that it no longer uses.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._optimizers = session.optimizers
        self._recent: deque[Optimizer] = deque(maxlen=_RECENT_STEPS)
        """The optimizers that made the last steps."""
        self._since_forward = 0
        """The number of steps since the last forward pass."""
        self._together: list[Optimizer] = []
        """The optimizers that stepped after the same forward pass most recently."""
        self._strangers: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        """Step counts of optimizers that hold other tensors, which may be master weights."""
        self._stepped: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        """The optimizers in `_strangers` that have stepped since the last forward pass."""
        self.has_strangers = False
        """Whether any optimizer in `_strangers` has stepped since the last forward pass."""

    def offer(self, optimizer: Optimizer) -> None:
        """Start tracking `optimizer` if it holds any of the module's parameters."""
        session = self._session
        own = map(id, session.module.parameters())
        if optimizer in self._optimizers or parameter_ids(optimizer).isdisjoint(own):
            return
        name = type(optimizer).__name__
        # `checks/sharded_optimizers.py` detects other ZeRO-like optimizers, but only in step 2.
        is_known = name == "ZeroRedundancyOptimizer" or isinstance(optimizer, torch.optim.LBFGS)
        if session.rule.exchanges_weights and is_known:
            refuse(
                f"{name}, which requires identical weights on all workers",
                f"Use {equal_weights_rule()} instead.",
            )
        session.add_optimizer(optimizer)

    def note_step_of(self, optimizer: Optimizer) -> None:
        """Record a step of an untracked optimizer, which may be updating master weights."""
        session = self._session
        if session.weights is None or optimizer in self._optimizers or optimizer in self._stepped:
            return
        # Next to the module's optimizer, an untracked one may step before or after the rule runs.
        if not (session.record.passes or session.record.rule_steps):
            return
        self.has_strangers = True
        self._stepped.add(optimizer)
        self._strangers[optimizer] = self._strangers.get(optimizer, 0) + 1
        if not self._optimizers:
            # The script's copy to the model is part of the step, and must not count as a load.
            session.weights.before_update(None, runs_rule=False)

    def adopt_masters(self) -> Iterator[int]:
        """Start tracking optimizers that update master weights, and yield their step counts."""
        session = self._session
        stepped = [optimizer for optimizer in self._strangers if optimizer in self._stepped]
        self._stepped.clear()
        self.has_strangers = False
        if session.weights is None:
            return
        if stepped and not self._optimizers:
            session.weights.after_step(ran_rule=False)
        for optimizer in stepped:
            if session.weights.masters.is_updated_through_copies(optimizer):
                session.add_optimizer(optimizer)
                session.record.passes = 0
                session.record.checksums.clear()
                yield self._strangers.pop(optimizer)

    def before_forward(self) -> None:
        """Reorder the optimizers so that the one that actually steps last is at the end."""
        count = self._since_forward
        self._since_forward = 0
        if not count:
            return
        self._together = list(self._recent)[-count:]
        last = self._optimizers[-1]
        is_early = last in self._together
        is_idle = last not in self._recent
        if (is_early or is_idle) and self._recent[-1] is not last:
            self._move_to_end(self._recent[-1])

    def before_step(self, optimizer: Optimizer) -> None:
        """Move `optimizer` to the end if the script now uses it instead of the last optimizer."""
        if self._since_forward or optimizer in self._together or self._session.is_updating:
            return
        last = self._optimizers[-1]
        if optimizer is not last and parameter_ids(optimizer) & parameter_ids(last):
            self._move_to_end(optimizer)

    def after_step(self, optimizer: Optimizer) -> None:
        """Record that `optimizer` has taken a step."""
        self._since_forward += 1
        self._recent.append(optimizer)

    def _move_to_end(self, optimizer: Optimizer) -> None:
        self._optimizers.remove(optimizer)
        self._optimizers.append(optimizer)
