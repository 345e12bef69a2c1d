"""Intercept every `optimizer.step()` of a script, so that synchronization rules can run around it.

A rule may need to delay or skip the update. A hook cannot do that, so the `step` method is
replaced. Other code may still hold the original method, as Accelerate does for its GradScaler.
PyTorch's step hooks catch those calls and run the same code before and after the update.

Nothing else is set on the optimizer, because frameworks inspect it.
"""

from __future__ import annotations

import functools
import sys
import types
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from operator import attrgetter
from traceback import walk_stack
from typing import Any, Protocol

import torch
from torch.optim import Optimizer

from arignote.base import internals
from arignote.replica.base import overwrite
from arignote.replica.views import local, optimized

_WRAPPERS = {"AcceleratedOptimizer", "LightningOptimizer", "_FabricOptimizer"}
"""Wrappers that only decide whether their `optimizer` steps. Others, such as Lookahead, do more."""


class Listener(Protocol):
    """The callbacks through which a training session is notified of optimizer steps."""

    def begin_step(self, step: Step) -> None:
        """Prepare the update, and fill in the fields of `step`."""

    def after_update(self, step: Step) -> None:
        """Handle a completed weight update by the optimizer."""

    def end_step(self, step: Step, update: Callable[[], None]) -> None:
        """Complete the step. `update` applies the optimizer update if it is still pending."""


@dataclass
class Step:
    """The arguments and state of one `optimizer.step()` call, for one training session."""

    session: Listener
    optimizer: Optimizer
    arguments: tuple[Any, ...] = ()
    options: dict[str, Any] = field(default_factory=dict)
    """The session may replace the arguments and the options, for example to wrap a closure."""
    samples: float = 1.0
    """The weight of this worker's step in the rule's mean."""
    all_samples: float = 0.0
    """The number of samples on all workers, used only for reporting."""
    runs_rule: bool = False
    """Whether the optimizer is the last one of its module."""
    only_follows: bool = False
    """Whether this call only follows a completed training step, as an EMA update does."""
    is_dropped: bool = False
    """Whether the update must not happen, because this worker has only repeated a batch."""
    weights_first: Sequence[torch.Tensor] = ()
    """The parameters that the rule must see before the update; most rules need none."""


_by_optimizer: weakref.WeakValueDictionary[int, OptimizerSteps] = weakref.WeakValueDictionary()
"""The interceptors, keyed by optimizer id. An optimizer stays alive as long as its entry."""


def unwrapped(optimizer: Any) -> Any:
    """Return the underlying optimizer inside any Accelerate or Lightning wrappers."""
    while any(kind.__name__ in _WRAPPERS for kind in type(optimizer).__mro__):
        optimizer = optimizer.optimizer
    return optimizer


def listen(optimizer: Optimizer, session: Listener) -> OptimizerSteps:
    """Notify `session` of the optimizer's steps until `remove` is called on the result."""
    steps = _by_optimizer.get(id(optimizer))
    if steps is None:
        steps = OptimizerSteps(optimizer)
        _by_optimizer[id(optimizer)] = steps
    steps.sessions.append(session)
    return steps


def listeners_of(optimizer: Optimizer) -> list[Any]:
    """Return the sessions that `listen` to an optimizer, in the order in which their rules run."""
    return _by_optimizer[id(optimizer)].sessions


@internals.not_compiled
def _after_overflow(optimizer: Any) -> None:
    steps = _by_optimizer.get(id(unwrapped(optimizer)))
    if steps is not None:
        steps.skip()


watch_scalers = internals.patch_of_skipped_steps(_after_overflow).hold
"""Treat steps that a GradScaler skips as steps without an update, until the handle is removed.

A gradient may overflow on one worker alone, and the others would then wait for this one.
"""


@dataclass
class _Bypass:
    """The state of an optimizer step that bypassed the patched `step` and was caught by hooks."""

    frame: types.FrameType
    """The frame of the torch function that calls the hooks."""
    steps: list[Step]
    gradients: list[tuple[torch.Tensor, torch.Tensor | None]] = field(default_factory=list)
    """The parameters whose gradients are hidden from the optimizer, with these gradients."""
    weights: list[tuple[torch.Tensor, torch.Tensor]] = field(default_factory=list)
    """The `Step.weights_first` parameters, each paired with its value before the update."""


class OptimizerSteps:
    """Intercepts the steps of one optimizer, which may update several modules."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.optimizer = optimizer
        self.sessions: list[Any] = []
        self._is_in_own_step = False
        self._bypass: _Bypass | None = None
        self._undo: list[Callable[[], None]] = []
        self._replace_step()
        # A wrapper that has not called `Optimizer.__init__` has no hooks of its own.
        if {"state", "param_groups"} <= vars(optimizer).keys():
            with suppress(AttributeError):
                self._undo.append(optimizer.register_step_pre_hook(self._pre_hook).remove)
                self._undo.append(optimizer.register_step_post_hook(self._post_hook).remove)

    @property
    def is_running(self) -> bool:
        """Whether the optimizer is currently running its update."""
        return self._is_in_own_step or self._bypass is not None

    def remove(self, session: Listener) -> None:
        """Unregister `session`, and restore the original `optimizer.step` if no session remains."""
        self.sessions.remove(session)
        if self.sessions:
            return
        # The garbage collector clears weak references before a finalizer can call this.
        _by_optimizer.pop(id(self.optimizer), None)
        while self._undo:
            self._undo.pop()()

    def skip(self) -> None:
        """Notify the sessions of a step whose optimizer update was skipped."""
        _end(self._begin((), {}), no_update)

    def _replace_step(self) -> None:
        optimizer = self.optimizer
        original = optimizer.step
        had_own = "step" in vars(optimizer)
        # If an LR scheduler wraps the patched method, the patch cannot be removed. Clearing this
        # list then disables the patch and releases this object.
        active = [self]

        # The signature must still begin with `self`, because a GradScaler inspects it.
        @functools.wraps(getattr(original, "__func__", original))
        def step(_: Optimizer, *arguments: Any, **options: Any) -> Any:
            if not active:
                return original(*arguments, **options)
            return active[0]._step(original, arguments, options)

        def undo() -> None:
            active.clear()
            if getattr(optimizer.step, "__func__", None) is not step:
                return
            del vars(optimizer)["step"]
            if had_own:
                vars(optimizer)["step"] = original

        vars(optimizer)["step"] = types.MethodType(step, optimizer)
        self._undo.append(undo)

    def _step(
        self, original: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]
    ) -> Any:
        # If the script compiles its step, the compiler traces into this method. It may compile
        # `original`, but the helpers around that call are excluded from compilation.
        steps = self._begin(arguments, options)
        if _rule_decides(steps):
            return self._update_within_rule(original, steps)
        returned = self._update(original, steps[-1])
        _end_after_update(steps)
        return returned

    def _update(self, original: Callable[..., Any], step: Step) -> Any:
        self._is_in_own_step = True
        try:
            return original(*step.arguments, **step.options)
        finally:
            self._is_in_own_step = False

    @internals.not_compiled
    def _begin(self, arguments: tuple[Any, ...], options: dict[str, Any]) -> list[Step]:
        steps: list[Step] = []
        for session in self.sessions:
            step = Step(session, self.optimizer, arguments, options)
            session.begin_step(step)
            arguments = step.arguments
            options = step.options
            steps.append(step)
        return steps

    @internals.not_compiled
    def _update_within_rule(self, original: Callable[..., Any], steps: list[Step]) -> Any:
        returned = None

        def update() -> None:
            nonlocal returned
            returned = self._update(original, steps[-1])
            _tell_of_update(steps)

        _end(steps, update)
        return returned

    @internals.not_compiled
    def _pre_hook(
        self, optimizer: Optimizer, arguments: tuple[Any, ...], options: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Begin an optimizer step that bypassed the patched `step` method."""
        # A wrapper may share its hooks with the optimizer that it wraps.
        if self._is_in_own_step or optimizer is not self.optimizer:
            return None
        frame = sys._getframe(1)
        begun = self._bypass
        if begun is not None and any(outer is begun.frame for outer, _ in walk_stack(frame)):
            return None  # A subclass calls `super().step()`.
        steps = self._begin(arguments[1:], options)
        bypass = _Bypass(frame, steps)
        if any(step.is_dropped for step in steps):
            # A hook cannot skip the update, but optimizers skip parameters without a gradient.
            for parameter in map(optimized, parameters_of(optimizer)):
                bypass.gradients.append((parameter, parameter.grad))
                parameter.grad = None
        for step in steps:
            bypass.weights += [(one, one.detach().clone()) for one in step.weights_first]
        self._bypass = bypass
        last = steps[-1]
        return (arguments[0], *last.arguments), last.options

    @internals.not_compiled
    def _post_hook(self, *_: object) -> None:
        """End a step that `_pre_hook` has begun."""
        bypass = self._bypass
        if bypass is None or bypass.frame is not sys._getframe(1):
            return
        self._bypass = None
        for parameter, gradient in bypass.gradients:
            parameter.grad = gradient
        _tell_of_update(bypass.steps)
        _end(bypass.steps, _postponed(bypass.weights))


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    """Return the tensors that `optimizer` updates, using the local shards of sharded parameters."""
    return [local(one) for group in optimizer.param_groups for one in group["params"]]


def no_update() -> None:
    """Do nothing. This is the placeholder for an update that was skipped or already applied."""


@internals.not_compiled
def _rule_decides(steps: list[Step]) -> bool:
    """Return whether a rule needs to delay or skip the optimizer update."""
    return any(map(attrgetter("is_dropped"), steps)) or any(map(attrgetter("weights_first"), steps))


def _tell_of_update(steps: list[Step]) -> None:
    for step in steps:
        step.session.after_update(step)


@internals.not_compiled
def _end_after_update(steps: list[Step]) -> None:
    for step in steps:
        step.session.after_update(step)
    _end(steps, no_update)


def _end(steps: list[Step], update: Callable[[], None]) -> None:
    """End the step for all sessions, nesting their rules so that the update runs at most once."""
    if not steps:
        update()
        return
    *others, step = steps
    if not others and update is no_update:
        step.session.end_step(step, update)
        return
    has_updated = False

    def update_for_others() -> None:
        nonlocal has_updated
        has_updated = True
        _end(others, update)

    step.session.end_step(step, update_for_others)
    if not has_updated:
        _end(others, no_update)


def _postponed(before: Sequence[tuple[torch.Tensor, torch.Tensor]]) -> Callable[[], None]:
    """Restore the weights from `before` an update; return a function that reapplies the update."""
    changes = [(parameter.data, old, parameter.data.clone()) for parameter, old in before]
    for weights, old, _ in changes:
        overwrite(weights, old)

    def update() -> None:
        for weights, old, new in changes:
            # The rule may have changed the weights meanwhile.
            overwrite(weights, torch.where(weights == old, new, weights + (new - old)))

    return update
