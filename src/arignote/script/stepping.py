"""`optimizer.step()` of a user's loop: it runs the rule around the optimizer's own step.

A rule decides when the update runs, and whether it does. A hook cannot, so the method `step` is
replaced. But others may have kept the old method, as Accelerate does for its GradScaler. Torch's
step hooks see those steps too, and run the same code before and after the update.
"""

from __future__ import annotations

import functools
import sys
import types
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from traceback import walk_stack
from typing import Any

import torch
from torch.optim import Optimizer

from arignote.base import internals
from arignote.base.errors import UserError
from arignote.engine.engine import Engine
from arignote.replica.base import overwrite
from arignote.replica.module_replica import ModuleReplica
from arignote.rules.base import StepInput
from arignote.script import alone
from arignote.script.averaging import Averaging
from arignote.script.backward import Backward
from arignote.script.batches import Loops
from arignote.script.events import LoopEvents
from arignote.script.replaced import ReplacedWeights

_WRAPPERS = {"AcceleratedOptimizer", "LightningOptimizer", "_FabricOptimizer"}
"""These only decide whether their `optimizer` makes a step. Others, such as Lookahead, do more."""
_RECENT_STEPS = 16


def unwrapped(optimizer: Any) -> Any:
    """Return the optimizer that makes the real steps behind the wrappers of frameworks."""
    while any(kind.__name__ in _WRAPPERS for kind in type(optimizer).__mro__):
        optimizer = optimizer.optimizer
    return optimizer


@dataclass
class _Bypass:
    """A running step that has not come through our `step`."""

    frame: types.FrameType
    """That of torch's function which calls the hooks."""
    samples: float
    gradients: list[tuple[torch.Tensor, torch.Tensor | None]] = field(default_factory=list)
    """The parameters whose gradients are hidden from the optimizer, with these gradients."""
    weights: list[torch.Tensor] = field(default_factory=list)
    """The weights before the update, if the rule needs them."""


class Stepping:
    """Follows the steps of the replica's optimizers, until `close`.

    Args:
        averaging: None if this worker's gradients are not exchanged.
        replaced: None if the rule need not know of weights that the script replaces.
    """

    def __init__(
        self,
        replica: ModuleReplica,
        engine: Engine,
        backward: Backward,
        averaging: Averaging | None,
        replaced: ReplacedWeights | None,
        loops: Loops,
        events: LoopEvents | None,
    ) -> None:
        self._replica, self._engine, self._backward = replica, engine, backward
        self._rule, self._averaging = engine.rule, averaging
        self._replaced, self._loops, self._events = replaced, loops, events
        self.steps = 0
        """The steps of all optimizers together."""
        self.given_samples: float | None = None
        """The samples of the next step, if the script tells them."""
        self._samples, self._all_samples = loops.samples, loops.all_samples
        self.rows = 0
        """Behind DDP, the samples that forward passes have seen since the last step."""
        self._recent: deque[Optimizer] = deque(maxlen=_RECENT_STEPS)
        """The optimizers that made the last steps."""
        self._since_forward = 0
        self._together: list[Optimizer] = []
        """Behind DDP, the optimizers that stepped after the same forward pass most recently."""
        self._exchanges: dict[Optimizer | None, int] = {None: 0}
        """The number of exchanges at the last step of each optimizer, and of any (None)."""
        self._scaled: set[Optimizer] = set()
        """Optimizers whose gradients we unscale ourselves, instead of the GradScaler."""
        self._restore: list[Callable[[], None]] = []
        self._in_own_step: set[Optimizer] = set()
        self._bypasses: dict[Optimizer, _Bypass] = {}
        if self._rule.exchanges_weights and self._rule.comm.size > 1:
            internals.require("GradScaler", "the exchange in optimizer.step()")
        for optimizer in replica.optimizers:
            self.follow(optimizer)

    def follow(self, optimizer: Optimizer) -> None:
        """Follow the steps of one of the replica's optimizers."""
        self._exchanges[optimizer] = 0
        self._replace_step(optimizer)
        self._add_hooks(optimizer)

    def follow_order(self) -> None:
        """Before a forward pass, let the rule run in the step that has proved to be the last.

        A script behind DDP names no order, and may keep an optimizer that it no longer uses.
        """
        optimizers, count, self._since_forward = self._replica.optimizers, self._since_forward, 0
        if count:
            self._together = list(self._recent)[-count:]
        if not count or self._recent[-1] is optimizers[-1]:
            return
        is_early = optimizers[-1] in self._together
        is_idle = optimizers[-1] not in self._recent
        if is_early or is_idle:
            optimizers.append(optimizers.pop(optimizers.index(self._recent[-1])))

    def _follow_switch(self, optimizer: Optimizer) -> None:
        """Let the rule run in the step of `optimizer`, if that takes the place of the last one."""
        optimizers = self._replica.optimizers
        is_first = not (self._since_forward or self._in_own_step or self._bypasses)
        if not is_first or optimizer is optimizers[-1] or optimizer in self._together:
            return
        own, last = (
            {id(p) for group in one.param_groups for p in group["params"]}
            for one in (optimizer, optimizers[-1])
        )
        if own & last:
            optimizers.append(optimizers.pop(optimizers.index(optimizer)))

    def _add_hooks(self, optimizer: Optimizer) -> None:
        # A wrapper that has not called `Optimizer.__init__` has no hooks of its own.
        if {"state", "param_groups"} <= vars(optimizer).keys():
            with suppress(AttributeError):
                self._restore.append(optimizer.register_step_pre_hook(self._pre_hook).remove)
                self._restore.append(optimizer.register_step_post_hook(self._post_hook).remove)

    def _replace_step(self, optimizer: Optimizer) -> None:
        original, had_own = optimizer.step, "step" in vars(optimizer)
        active = [self]

        # The signature must still begin with `self`, because a GradScaler inspects it.
        @functools.wraps(getattr(original, "__func__", original))
        def step(optimizer: Optimizer, *arguments: Any, **options: Any) -> Any:
            if not active:  # A scheduler has wrapped this function, so it could not be removed.
                return original(*arguments, **options)
            return active[0]._step(optimizer, original, arguments, options)

        def restore() -> None:
            active.clear()
            if optimizer in self._scaled:
                del vars(optimizer)[internals.UNSCALES_ITSELF]
            if getattr(optimizer.step, "__func__", None) is step:
                del vars(optimizer)["step"]
                vars(optimizer).update({"step": original} if had_own else {})

        vars(optimizer)["step"] = types.MethodType(step, optimizer)
        self._restore.append(restore)
        fused = getattr(optimizer, internals.UNSCALES_ITSELF, False)
        if self._rule.exchanges_weights and self._rule.comm.size > 1 and not fused:
            # If a gradient is infinite, a GradScaler skips `step`, and the other workers would wait
            # for this one. It never skips that of an optimizer that claims to unscale by itself.
            vars(optimizer)[internals.UNSCALES_ITSELF] = True
            self._scaled.add(optimizer)

    def close(self) -> None:
        """Give the optimizers their own `step` back."""
        while self._restore:
            self._restore.pop()()
        self._replaced = None

    def _step(
        self,
        optimizer: Optimizer,
        original: Callable[..., Any],
        arguments: tuple[Any, ...],
        options: dict[str, Any],
    ) -> Any:
        arguments, options, samples = self._begin(optimizer, arguments, options)
        returned = None

        def update() -> None:
            nonlocal returned
            if optimizer not in self._scaled or _unscale(optimizer):
                self._in_own_step.add(optimizer)
                try:
                    returned = original(*arguments, **options)
                finally:
                    self._in_own_step.discard(optimizer)

        self._end(optimizer, update, samples)
        return returned

    def _pre_hook(
        self, optimizer: Optimizer, arguments: tuple[Any, ...], options: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Begin a step that has not come through our `step`."""
        # A wrapper may share its hooks with the optimizer that it wraps.
        if optimizer in self._in_own_step or optimizer not in self._exchanges:
            return None
        frame, begun = sys._getframe(1), self._bypasses.get(optimizer)
        if begun is not None and any(outer is begun.frame for outer, _ in walk_stack(frame)):
            return None  # A subclass calls `super().step()`.
        rule, replica = self._rule, self._replica
        rest, options, samples = self._begin(optimizer, arguments[1:], options)
        is_last = optimizer is replica.optimizers[-1]
        is_skipped = not (samples or rule.exchanges_gradients)
        is_skipped = is_skipped and (rule.weights_are_local or not is_last)
        has_overflow = optimizer in self._scaled and not _unscale(optimizer)
        bypass = self._bypasses[optimizer] = _Bypass(frame, samples)
        if is_skipped or has_overflow:
            # A hook cannot skip the step, but optimizers skip parameters without a gradient.
            for parameter in (p for group in optimizer.param_groups for p in group["params"]):
                bypass.gradients.append((parameter, parameter.grad))
                parameter.grad = None
        if is_last and rule._looks_before_update:
            bypass.weights = [parameter.detach().clone() for parameter in replica.trained]
        return (arguments[0], *rest), options

    def _post_hook(self, optimizer: Optimizer, *_: object) -> None:
        """End a step that `_pre_hook` has begun."""
        bypass = self._bypasses.get(optimizer)
        if bypass is None or bypass.frame is not sys._getframe(1):
            return
        del self._bypasses[optimizer]
        for parameter, gradient in bypass.gradients:
            parameter.grad = gradient
        self._end(optimizer, _postponed(self._replica.trained, bypass.weights), bypass.samples)

    def _begin(
        self, optimizer: Optimizer, arguments: tuple[Any, ...], options: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any], float]:
        """Prepare an update; return the arguments for the optimizer's step, and its samples."""
        loops = self._loops
        self._backward.refuse_after_failure()
        if self._replica.is_ddp:
            # DDP averages neither a closure's loss nor gradients that were set by hand.
            self._refuse_new_layers()
            self._follow_switch(optimizer)
        elif arguments and callable(arguments[0]):
            arguments = self._with_mean_loss(optimizer, arguments[0]), *arguments[1:]
        elif callable(options.get("closure")):
            options = options | {"closure": self._with_mean_loss(optimizer, options["closure"])}
        else:
            self._complete_gradients(optimizer)
        batch = loops.train(self._rule.comm.size).batch
        samples = loops.samples - self._samples or batch.samples
        samples = samples if self.given_samples is None else self.given_samples
        if not samples and self._averaging is None:
            # No hook has dropped the gradients of a repeated batch if the script has set them.
            _drop_gradients(optimizer)
        if self._replaced is not None:
            self._replaced.before_step(runs_rule=optimizer is self._replica.optimizers[-1])
        return arguments, options, samples

    def _end(self, optimizer: Optimizer, update: Callable[[], None], samples: float) -> None:
        """Run `update`, within the rule's step if this is the last optimizer, and count it."""
        rule, replica = self._rule, self._replica
        if optimizer is replica.optimizers[-1]:
            self._run_rule(update, samples)
        elif samples or rule.exchanges_gradients:
            update()
        self.steps, self._since_forward = self.steps + 1, self._since_forward + 1
        self._recent.append(optimizer)
        self._loops.is_in_step = False
        self._backward.weighted.reset()
        if self._replaced is not None:
            self._replaced.after_step(ran_rule=optimizer is replica.optimizers[-1])
        if self._averaging is not None:
            self._exchanges[None] = self._exchanges[optimizer] = self._averaging.exchanges
            if self._averaging.drift is not None:
                self._averaging.drift.take(replica.trained, rule.steps)

    def _run_rule(self, update: Callable[[], None], samples: float) -> None:
        replica, loops = self._replica, self._loops
        replica.collect_parameters()
        replica.run_update = update
        if self._events is not None:
            self._events.begin()
            self._events.samples += loops.all_samples - self._all_samples
        self._samples, self._all_samples = loops.samples, loops.all_samples
        self.given_samples = None
        alone.note_exchange()  # If the run is too short for one, the attachment says so.
        self._engine.step(replica, StepInput(samples, is_averaged=replica.averaged_in_backward))
        rows, self.rows = self.rows, 0
        if rows:
            # They are only reported. In the mean, all workers weigh alike.
            self._rule.recorder.samples += rows - round(samples)
        if self._events is not None:
            self._events.samples += rows * self._rule.comm.size
            self._events.step()

    def _refuse_new_layers(self) -> None:
        if self._averaging is None and self._rule.comm.size > 1 and self._replica.missing():
            self._rule.gradients_moved(self._replica)

    def _complete_gradients(self, optimizer: Optimizer) -> None:
        """Make sure that the gradients which `optimizer` is about to use have been averaged."""
        averaging, gradients = self._averaging, self._replica.flat_gradients
        if averaging is None or gradients is None:
            self._refuse_new_layers()
            return
        if self._backward.has_unsynced:
            raise UserError(
                "optimizer.step() after a backward pass inside replica.no_sync(): run the last "
                "backward pass of a step outside it, with require_backward_grad_sync = True if you "
                "set that, and with a loss that is not a constant"
            )
        own = (parameter for group in optimizer.param_groups for parameter in group["params"])
        # Several optimizers may follow one backward pass, but not one setting of `.grad` each.
        if averaging.exchanges == self._exchanges[optimizer] or (
            averaging.exchanges == self._exchanges[None] and not all(map(gradients.holds, own))
        ):
            self._backward.average_by_hand(in_step=True)
        if averaging.was_partly_late:
            averaging.check_same_gradients()

    def _with_mean_loss(self, optimizer: Optimizer, closure: Callable[..., Any]) -> Any:
        """Wrap `closure` so that it returns the mean loss over all workers."""
        averaging, backward = self._averaging, self._backward

        def mean_loss(*arguments: Any, **options: Any) -> Any:
            backward.weighted.reset()
            returned = closure(*arguments, **options)
            if torch.is_grad_enabled():
                self._complete_gradients(optimizer)
            if averaging is None or returned is None:
                return returned
            self._exchanges[None] = self._exchanges[optimizer] = averaging.exchanges
            loss, comm = torch.as_tensor(returned).detach(), averaging.comm
            share = backward.batch_of(self._loops.train(self._rule.comm.size))[1]
            own = backward.weighted.part_of(float(loss), 1.0 if share is None else share)
            return loss.new_tensor(comm.allreduce_scalars([own], "a closure's loss")[0] / comm.size)

        return mean_loss


def _postponed(
    parameters: Sequence[torch.Tensor], before: Sequence[torch.Tensor]
) -> Callable[[], None]:
    """Put the weights from `before` an update back, and return a function that repeats it."""
    changes = [(p.data, old, p.data.clone()) for p, old in zip(parameters, before, strict=False)]
    for weights, old, _ in changes:
        overwrite(weights, old)

    def update() -> None:
        for weights, old, new in changes:
            # The rule may have changed the weights meanwhile.
            overwrite(weights, torch.where(weights == old, new, weights + (new - old)))

    return update


def _drop_gradients(optimizer: Optimizer) -> None:
    for parameter in (p for group in optimizer.param_groups for p in group["params"]):
        if parameter.grad is not None:
            parameter.grad = torch.zeros_like(parameter.grad)


def _unscale(optimizer: Any) -> bool:
    """Divide gradients by the GradScaler's scale; return False to skip the update on overflow."""
    infinite, scale = getattr(optimizer, "found_inf", None), getattr(optimizer, "grad_scale", None)
    if infinite is None:
        return True
    optimizer.found_inf = optimizer.grad_scale = None
    if scale is not None:
        factor = scale.double().reciprocal().float()
        for parameter in (p for group in optimizer.param_groups for p in group["params"]):
            if parameter.grad is not None:
                parameter.grad.mul_(factor)
    return not infinite
