"""Notice when a script starts to evaluate its model, and average the weights if all workers do.

A *trigger* is a call of `eval()` on the trained model, or a forward pass of its wrapper without
gradients. A needless averaging only costs time, but some scripts have a trigger in most steps, as
in reinforcement learning or self-conditioning. Such a trigger is ignored.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Set
from contextlib import AbstractContextManager
from functools import cache
from typing import TYPE_CHECKING, Protocol

import torch
from torch import nn

from arignote.base import internals
from arignote.drop_in.evaluation.pending import PendingPasses
from arignote.drop_in.evaluation.quantized_sum import QuantizedSum
from arignote.drop_in.evaluation.vote import Place, Votes
from arignote.drop_in.tracking import collectives, eval_calls
from arignote.rules.driver import Driver
from arignote.session.process import process

if TYPE_CHECKING:
    from arignote.drop_in.checks.desync import Progress
    from arignote.replica.base import Replica
    from arignote.rules.base import Rule
    from arignote.rules.slots import Slots

AVERAGES_TO_EVALUATE = "The weights differ between workers, and are averaged for evaluations."
_WHAT = "the averaging of the weights before an evaluation"
_WINDOW_STEPS = 64
_MOST_OF_STEPS = 1 / 4
"""A trigger is ignored if it occurs in a larger fraction of the last `_WINDOW_STEPS` steps."""
_MOST_OF_MODEL = 1 / 2
"""A module counts as the trained model if it has a larger fraction of the trained parameters. The
script may wrap its model in a module that adds a loss with a few parameters."""
_FORWARD = 0.0


class Model(Protocol):
    """What the averaging needs from a model that DDP, FSDP or DeepSpeed trains with `trickle`."""

    def trained_ids(self) -> Set[int]:
        """Return the ids of the trained parameters, as the script's modules hold them."""

    def can_average(self) -> bool:
        """Return False during a step, and if the script has loaded or gathered any weights."""

    def averaging(self) -> AbstractContextManager[Replica]:
        """Yield the weights that the rule changes, and then update the model and all their copies.

        All ranks must call this.
        """

    def reload_average(self) -> bool:
        """Repeat the last averaging locally if the script has undone it; return whether it had."""

    def make_up_step(self) -> None:
        """Run the rule without an optimizer update, to make up for a skipped step."""


class Frequency:
    """Tracks in how many of the recent steps one trigger has occurred."""

    def __init__(self) -> None:
        self._steps: deque[int] = deque()

    def is_habit(self, step: int) -> bool:
        """Record the trigger after `step` steps, and return whether it occurs too often."""
        if not self._steps or self._steps[-1] != step:
            self._steps.append(step)
        while self._steps[0] <= step - _WINDOW_STEPS:
            self._steps.popleft()
        # The first occurrence may come at any time, so it says nothing about the frequency.
        return len(self._steps) - 1 > _MOST_OF_STEPS * min(step, _WINDOW_STEPS)


class Evaluations:
    """Averages one model's weights whenever all workers start to evaluate it.

    Args:
        number: the model's id in `checks/journal.py`.

    Attributes:
        pending: the forward passes that may still get a backward pass. The owner reports their
            outputs, and clears it in each backward pass and each step.
        listener: the owner removes it when the rule ends.
    """

    def __init__(
        self, model: Model, rule: Rule, slots: Slots, progress: Progress, number: int
    ) -> None:
        # The listener outlives a model that the script drops, and must not keep it alive.
        self._model = weakref.ref(model)
        self._rule, self._slots, self._progress, self._number = rule, slots, progress, number
        self._own = progress.journal.own
        self._votes = _votes_of(progress)
        self.pending = PendingPasses()
        self._first_step = rule.steps
        self._step = 0
        """The step of the last trigger, which stays the same if the averaging makes up steps."""
        self._frequencies: dict[float, Frequency] = defaultdict(Frequency)
        """The keys are `_FORWARD`, or the evaluated module's share of the trained parameters."""
        self._averagings = 0
        self._averaged_at = self._own.position.passes, rule.steps
        self._last_vote: Place | None = None
        self.listener = eval_calls.listen(self._before_eval)

    def before_forward(self) -> None:
        """Record the start of a forward pass with gradients."""
        self.pending.append(None)
        self._own.forwards += 1
        if self._votes.reports_forwards:
            self._progress.journal.exchange()

    def before_inference(self) -> None:
        """Handle the start of a forward pass without gradients."""
        if threading.current_thread() is threading.main_thread() and not internals.is_in_backward():
            self._on_trigger(_FORWARD)

    def _before_eval(self, module: nn.Module) -> None:
        if (model := self._model()) is not None:
            share = eval_calls.trained_share(module, model.trained_ids())
            if share > _MOST_OF_MODEL:
                self._on_trigger(share)

    def _on_trigger(self, trigger: float) -> None:
        model, rule, own = self._model(), self._rule, self._own
        # Exit handlers and forked children may evaluate too, but cannot reach the other workers.
        is_running = collectives.progress is self._progress and os.getpid() == process().pid
        if model is None or not is_running or self.pending.awaits_backward():
            return
        if has_stepped := rule.steps != self._averaged_at[1]:
            self._step = rule.steps - self._first_step
        if self._frequencies[trigger].is_habit(self._step):
            return
        place = Place(*own.position, own.forwards, self._number, self._averagings)
        # A worker that has skipped all steps since the last averaging must still vote.
        is_due = (place.passes, rule.steps) != self._averaged_at and place != self._last_vote
        # Later steps could not write to tensors that were created in inference mode.
        with internals.untraced(), torch.inference_mode(False), torch.no_grad():
            # A worker that cannot average sends nothing, because it may yet restore its weights.
            if is_due and model.can_average():
                self._last_vote = place
                if self._votes.agree_to_average(place, self._slots, has_stepped=has_stepped):
                    self._average(model)
                    return
            if not has_stepped and model.reload_average():
                torch.clear_autocast_cache()

    def _average(self, model: Model) -> None:
        rule, driver = self._rule, Driver(self._rule)
        sums = QuantizedSum(driver.transport, _WHAT, self._averagings)
        with collectives.within_rule(), model.averaging() as replica:
            model.reload_average()  # This worker may have skipped all steps since a restore.
            self._slots.catch_up(model.make_up_step, _WHAT)
            driver.average(replica, sums.sum_, _WHAT)
        torch.clear_autocast_cache()  # It may hold casts of the old weights.
        self._averagings += 1
        self._averaged_at = self._own.position.passes, rule.steps


@cache
def _votes_of(progress: Progress) -> Votes:
    return Votes(progress.journal)
