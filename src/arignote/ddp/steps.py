"""The backward passes and the steps of one DDP module, as its session is to see them."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Set
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from arignote.base.log import logger
from arignote.comm.notes import Notes, Topic
from arignote.data.base import tensors_in
from arignote.ddp import collectives, trainer, unused
from arignote.ddp.buffers import Receiver, Sender, follow_worker_0
from arignote.ddp.optimizers import Order, parameter_ids
from arignote.ddp.progress import Progress
from arignote.ddp.refusals import refuse, rule_option
from arignote.ddp.shares import WeightedSteps
from arignote.replica.base import checksum_of
from arignote.rules.slots import Slots
from arignote.session.entry_point import EntryPoint
from arignote.session.optimizer_steps import Step
from arignote.session.session import Session
from arignote.session.shares import division_for

_CHANGES_WITHOUT_STEP = 3
"""If the weights change so often between two steps, the script updates them in some other way."""
_PASSES_WITHOUT_OPTIMIZER = 256
"""After this many backward passes without an optimizer, a rule that needs one stops the run."""


class Steps(EntryPoint):
    """Tells a session which backward passes synchronize, and which optimizers are the module's."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self._order = Order(session.optimizers)
        self._progress = collectives.progress
        self.number = -1
        """The module's number in the journal, if several workers exchange its weights."""
        self._slots: Slots | None = None
        self._has_new_pass = False
        """Whether a synchronizing pass has begun whose slot is not open yet."""
        self._buffers: Sender | Receiver | None = None
        self._synced_layers: list[nn.Module] = []
        """Those whose sums a worker must not reach before it has made a skipped step."""
        self._steps = 0
        self._rows = 0
        """The samples that forward passes have seen since the last step."""
        self._is_expecting = False
        """Whether the last forward pass has asked for a synchronizing backward pass."""
        self._has_begun_pass = False
        self._passes_since_step = 0
        self._most_passes = 1
        """The most passes that a step has had."""
        self._checksums: set[int] = set()
        self._strangers: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        """The steps that optimizers of other tensors have made in place of the module's own."""
        self._stepped: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        """Those of them that have made one since the last forward pass."""
        self._weighted: WeightedSteps | None = None
        self._all_samples = 0.0
        if (division := division_for(session.rule)) is not None:
            self._weighted = WeightedSteps(session, division)
        session.speed_watch.other_waits = lambda: collectives.waits.total_seconds
        if session.backward is not None:
            session.backward.in_no_sync = True
        else:
            self._hook_parameters()
        if session.rule.exchanges_weights:
            trainer.count_tokens_alone()
            layers = session.module.modules()
            self._synced_layers = [one for one in layers if isinstance(one, nn.SyncBatchNorm)]
            if self._progress is not None:
                self._allow_skips(self._progress)
                collectives.waits.is_watching = session.comm.rank == 0

    def _allow_skips(self, progress: Progress) -> None:
        on_close = self.session.attachment.on_close
        self.number = number = next(progress.module_numbers)
        self._slots = slots = self.session.driver.use_slots()
        if slots is not None:
            progress.slots.append(slots)
            on_close.append(lambda _: progress.slots.remove(slots))
        else:
            progress.skips.add(number, self._make_skipped_step)
            on_close.append(lambda _: progress.skips.after_rule(number))

    def _hook_parameters(self) -> None:
        """See backward passes begin, without touching their gradients."""
        # A strong reference would form a cycle through torch's C++ objects, which Python's garbage
        # collector cannot see.
        hook = partial(_on_gradient, weakref.ref(self))
        for parameter in self.session.replica.trained:
            handle = parameter.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
            self.session.attachment.hooks.append(handle)

    def broadcast_buffers(self, ignored: Set[str]) -> None:
        """Let the buffers follow those of worker 0 in the background."""
        session = self.session
        if session.comm.size == 1:
            return
        notes = Notes(session.comm, Topic.BUFFERS)
        self._buffers = follow_worker_0(session.module, notes, ignored, self._slots)
        session.attachment.on_leave.append(self._buffers.end)
        session.attachment.on_close.append(lambda _: notes.close("the end of the training"))

    # Optimizers

    def offer(self, optimizer: Optimizer) -> None:
        """Follow the steps of `optimizer` from now on, if it has parameters of the module."""
        session = self.session
        if optimizer in session.optimizers:
            return
        if not parameter_ids(optimizer) & set(map(id, session.module.parameters())):
            return
        if session.rule.exchanges_weights and type(optimizer).__name__ == "ZeroRedundancyOptimizer":
            refuse(
                "ZeroRedundancyOptimizer, which needs equal weights", f"use {rule_option('bsp')}"
            )
        session.add_optimizer(optimizer)

    def note_step_of(self, optimizer: Optimizer) -> None:
        """A step of any optimizer of the process begins."""
        session = self.session
        if session.weights is None or optimizer in session.optimizers:
            return
        # Beside an optimizer of the module, a stranger's step may come before the rule's or after.
        if not (self._passes_since_step or self._steps):
            return
        if optimizer in self._stepped:
            return
        self._stepped.add(optimizer)
        self._strangers[optimizer] = self._strangers.get(optimizer, 0) + 1
        if not session.optimizers:
            # What the script copies afterward is a step, and must not count as loaded weights.
            session.weights.before_update(None, runs_rule=False)

    def _find_master_weights(self) -> None:
        """Follow an optimizer whose parameters the script has just copied to the module's."""
        session = self.session
        stepped = [optimizer for optimizer in self._strangers if optimizer in self._stepped]
        self._stepped.clear()
        if session.weights is None:
            return
        if stepped and not session.optimizers:
            session.weights.after_step(ran_rule=False)
        for optimizer in stepped:
            if session.weights.masters.is_updated_through_copies(optimizer):
                session.add_optimizer(optimizer)
                self._make_missed_steps(self._strangers.pop(optimizer))

    def _make_missed_steps(self, steps: int) -> None:
        """Run the rule for the steps that it took to recognize an optimizer of master weights."""
        self._passes_since_step = 0
        self._checksums.clear()
        while self._steps < steps:
            self._before_update()
            self._announce_step(math.nan)
            Session.step_without_update([self.session])
            self._after_own_step()

    def _look_for_unseen_updates(self) -> None:
        """Say so if the weights change, but no optimizer's step lets the rule run."""
        session = self.session
        passes = self._passes_since_step
        if session.comm.size == 1 or not session.rule.exchanges_weights:
            return
        # An evaluation may need gradients too, as for saliency maps, but changes no weight.
        has_changed = len(self._checksums) > 1
        if has_changed and not session.optimizers:
            unused.note_unseen_update()
        if has_changed and not session.optimizers and passes >= _PASSES_WITHOUT_OPTIMIZER:
            feature = f"no torch.optim.Optimizer, in whose step {session.name} works"
            refuse(feature, f"use {rule_option('bsp')}")
        # An accumulation that has ended in a step before is not looked at again.
        if passes < self._most_passes or passes == 0:
            return
        if len(self._checksums) > _CHANGES_WITHOUT_STEP:
            return
        flat = (parameter.detach().flatten() for parameter in session.replica.trained)
        self._checksums.add(checksum_of(one[:: len(one) // 64 + 1] for one in flat))
        if len(self._checksums) > _CHANGES_WITHOUT_STEP:
            session.warn(
                f"the script changes the weights of {type(session.module).__name__} without the "
                f"step of a torch.optim.Optimizer that has them, so {session.name} never runs and "
                f"each worker trains on its own: use such an optimizer, or {rule_option('bsp')}"
            )

    # Passes

    def before_forward(self, inputs: Any) -> None:
        """A forward pass with gradients begins."""
        self._end_expecting()
        self._find_master_weights()
        if self._has_begun_pass:
            self._look_for_unseen_updates()
        self._has_begun_pass = False
        self._order.before_forward()
        if self.session.module.training:
            rows = next((len(tensor) for tensor in tensors_in(inputs) if tensor.ndim), 0)
            self._rows += rows
            self.session.speed_watch.batch = rows
        if self._weighted is not None:
            self._weighted.before_forward(inputs)
        if self._progress is not None and any(layer.training for layer in self._synced_layers):
            self._progress.before_collective("SyncBatchNorm", blocks=False)

    def expect_backward(self) -> None:
        """The next backward pass synchronizes."""
        self._is_expecting = True
        if self.session.backward is not None:
            self.session.backward.in_no_sync = False

    def _end_expecting(self) -> None:
        """After a synchronizing pass, only accumulate until a forward pass asks for another."""
        if self.session.backward is not None and not self._is_expecting:
            self.session.backward.in_no_sync = True

    def on_gradient(self) -> None:
        """A gradient has arrived, and the session has no hooks of its own."""
        if not self._has_begun_pass:
            self.session.begin_pass()

    def on_pass(self) -> None:
        self._has_begun_pass = True
        self.session.loops.is_in_step = True
        if self._is_expecting:
            self._on_synchronizing_pass()
        elif self._progress and self._weighted and not self._weighted.weighting.has_begun:
            # With shares the first pass waits for all, so one that has ended must count as behind.
            self._progress.on_pass(-1)
        if self._weighted is not None:
            self._weighted.on_pass()

    def _on_synchronizing_pass(self) -> None:
        session = self.session
        self._is_expecting = False
        self._passes_since_step += 1
        if session.optimizers or not session.rule.exchanges_weights:
            unused.note_training()
        else:
            unused.note_pass_without_optimizer()
        if self._progress is not None:
            self._progress.on_pass(self.number)
        self._has_new_pass = True

    def after_backward(self) -> None:
        """Open the slot of a synchronizing pass that has ended; see `rules/slots.py`."""
        if self._slots is None or not self._has_new_pass:
            return
        self._has_new_pass = False
        # The pass of a closure lies within a step, where the rule cannot run.
        if not self.session.is_updating:
            for _ in range(self._slots.rounds_to_catch_up(f"step {self.session.steps + 1}")):
                Session.step_without_update([self.session])
        self._open_slot(self._slots, is_pass=True)

    def _open_slot(self, slots: Slots, *, is_pass: bool) -> None:
        session = self.session
        what = f"step {session.steps + 1}"
        if slots.open(what, is_pass=is_pass, wants_meeting=session.driver.wants_meeting):
            assert session.weights is not None
            session.weights.meet()

    # Steps

    def before_step(self, step: Step) -> None:
        self._end_expecting()
        if not self.session.is_updating:
            self._order.before_step(step.optimizer)
        if self._progress is not None:
            self._progress.skips.before_step(self.number)
        self._before_update()

    def _before_update(self) -> None:
        # The script may have called autograd's engine itself, so that we saw no end of the pass.
        self.after_backward()
        if self._slots is not None and not self._slots.is_open:
            self._open_slot(self._slots, is_pass=False)

    def before_rule(self, step: Step) -> None:
        if self._weighted is not None:
            samples, self._all_samples = self._weighted.take_samples()
            # The rule would drop a step without samples.
            step.samples = samples or 1.0
        self._announce_step(_learning_rate(self.session))

    def _announce_step(self, learning_rate: float) -> None:
        if self._progress is not None and self.number >= 0:
            self._progress.before_rule(self.number, self._steps + 1, learning_rate)

    def count_samples(self, step: Step) -> tuple[float, float]:
        rows = self._rows
        self._rows = 0
        if self._weighted is not None and self._weighted.knows_samples:
            return step.samples, self._all_samples
        # The rows are only reported. In the mean, all workers weigh alike.
        return rows or step.samples, rows * self.session.comm.size

    def after_step(self, step: Step) -> None:
        self._order.after_step(step.optimizer)
        self._has_begun_pass = False
        if not step.runs_rule:
            return
        if self._passes_since_step:
            unused.note_training()
        self._most_passes = max(self._most_passes, self._passes_since_step)
        self._passes_since_step = 0
        if len(self._checksums) <= _CHANGES_WITHOUT_STEP:
            self._checksums.clear()
        self._after_own_step()
        collectives.waits.after_step(self.number, is_first=self._steps == 0)
        self._after_rule()

    def _after_own_step(self) -> None:
        if self._slots is not None:
            self._slots.after_step()
        elif self._progress is not None:
            self._progress.skips.after_rule(self.number)

    def _make_skipped_step(self, count: Callable[[int], None]) -> None:
        """See `skips.MakeStep`."""
        if self.session.is_closed:
            return
        sessions = self.session.stepping_together
        for session in sessions:
            steps = session.entry_point
            if steps is not self and isinstance(steps, Steps) and steps.number >= 0:
                count(steps.number)
        # The script may be validating. Later steps could not write to tensors from that mode.
        with torch.inference_mode(False):
            Session.step_without_update(sessions)

    def after_skipped_step(self) -> None:
        self._after_rule()

    def _after_rule(self) -> None:
        self._steps += 1
        if self._buffers is None:
            return
        rounds = self._steps if self._slots is None else self._slots.rounds
        if warning := self._buffers.after_step(rounds, self.session.recorder.wire_bytes):
            logger.warning(warning)


def _on_gradient(steps: weakref.ref[Steps], parameter: torch.Tensor) -> None:
    if (found := steps()) is not None:
        found.on_gradient()


def _learning_rate(session: Session) -> float:
    """Return the mean rate of all parameter groups, except those whose rate is on a GPU."""
    rates = []
    for optimizer in session.optimizers:
        for group in optimizer.param_groups:
            rate = group.get("lr")
            if isinstance(rate, float | int) or (torch.is_tensor(rate) and rate.is_cpu):
                rates.append(float(rate))
    return sum(rates) / len(rates) if rates else math.nan
