"""Which optimizers of a DDP script train a module, and which of them ends a step."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING

import torch
from torch.optim import Optimizer

from arignote.replica.views import local
from arignote.unchanged.unsupported import equal_weights_rule, refuse

if TYPE_CHECKING:
    from arignote.session.session import Session

_RECENT_STEPS = 16
"""An optimizer that made none of so many steps is idle. No measurement or test set this."""


def parameter_ids(optimizer: Optimizer) -> set[int]:
    """Return the ids of the tensors that `optimizer` updates."""
    return {
        id(local(parameter)) for group in optimizer.param_groups for parameter in group["params"]
    }


class Optimizers:
    """Gives a session its optimizers, and keeps that one last which ends a step of the script.

    The rule runs in the step of the last one. A script may step them in any order, and may keep
    one that it no longer uses.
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
        """The steps that optimizers of other tensors have made in place of the module's own."""
        self._stepped: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        """Those of them that have made one since the last forward pass."""
        self.has_strangers = False
        """Whether there are such."""

    def offer(self, optimizer: Optimizer) -> None:
        """Follow the steps of `optimizer` from now on, if it has parameters of the module."""
        session = self._session
        own = map(id, session.module.parameters())
        if optimizer in self._optimizers or parameter_ids(optimizer).isdisjoint(own):
            return
        name = type(optimizer).__name__
        # `checks/sharded_optimizers.py` finds others like the first, but only in their second step.
        is_known = name == "ZeroRedundancyOptimizer" or isinstance(optimizer, torch.optim.LBFGS)
        if session.rule.exchanges_weights and is_known:
            refuse(
                f"{name}, which requires identical weights on all workers",
                f"Use {equal_weights_rule()} instead.",
            )
        session.add_optimizer(optimizer)

    def note_step_of(self, optimizer: Optimizer) -> None:
        """A step of any optimizer of the process begins."""
        session = self._session
        if session.weights is None or optimizer in self._optimizers or optimizer in self._stepped:
            return
        # Beside an optimizer of the module, a stranger's step may come before the rule's or after.
        if not (session.record.passes or session.record.rule_steps):
            return
        self.has_strangers = True
        self._stepped.add(optimizer)
        self._strangers[optimizer] = self._strangers.get(optimizer, 0) + 1
        if not self._optimizers:
            # What the script copies afterward is a step, and must not count as loaded weights.
            session.weights.before_update(None, runs_rule=False)

    def adopt_masters(self) -> Iterator[int]:
        """Follow each optimizer whose parameters the script has just copied; yield its steps."""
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
        """Make the optimizer the last one whose step has proved to be the last."""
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
        """Make `optimizer` the last one, if the script now uses it in place of that."""
        if self._since_forward or optimizer in self._together or self._session.is_updating:
            return
        last = self._optimizers[-1]
        if optimizer is not last and parameter_ids(optimizer) & parameter_ids(last):
            self._move_to_end(optimizer)

    def after_step(self, optimizer: Optimizer) -> None:
        """Note that `optimizer` has made a step."""
        self._since_forward += 1
        self._recent.append(optimizer)

    def _move_to_end(self, optimizer: Optimizer) -> None:
        self._optimizers.remove(optimizer)
        self._optimizers.append(optimizer)
