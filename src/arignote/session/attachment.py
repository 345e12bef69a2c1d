"""Manage the lifetime of a training session, and clean up after the script releases its module.

The module owns its session, so Python frees both together. But all workers must close the rule's
communicators and threads at once, and garbage collection runs at a different time on each worker.
The process therefore keeps an `Attachment`, which refers to the session weakly, and closes it at
the next point that all workers reach: the start of another session, or the end of the script.
"""

from __future__ import annotations

import weakref
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from arignote.base import internals
from arignote.base.log import session_logger
from arignote.comm.base import Communicator
from arignote.engine.few_rounds import too_few_rounds
from arignote.replica.base import Replica
from arignote.replica.module_replica import ModuleReplica
from arignote.rules.base import Rule
from arignote.rules.driver import Driver
from arignote.session.events import LoopEvents
from arignote.session.record import Record, verdict

_OWNED = "_arignote_replicas"


class _Owned(list[Any]):
    """The sessions that a module keeps alive. A copy or a pickle of the module has none."""

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return OrderedDict, ()  # It is empty, and `torch.load` accepts it with weights_only=True.


def keep_alive_by_module(session: Any) -> None:
    """Make each trainable layer keep `session` alive, since the parent module may be temporary."""
    for layer in session.module.modules():
        if layer is session.module or any(p.requires_grad for p in layer.parameters(False)):
            earlier = vars(layer).get(_OWNED, ())
            vars(layer)[_OWNED] = _Owned([*earlier, session])


def undo_keep_alive(session: Any) -> None:
    """Undo `keep_alive_by_module`."""
    for layer in session.module.modules():
        others = [other for other in vars(layer).pop(_OWNED, ()) if other is not session]
        if others:
            vars(layer)[_OWNED] = _Owned(others)


class _Remains(Replica):
    """The flat weight vectors of a garbage-collected model, kept so that the rule can finish."""

    def __init__(self, replica: ModuleReplica) -> None:
        self.parameters = ()
        if replica.flat_weights is not None and not replica._is_in_place:
            self.parameters = replica.flat_weights.vectors
        self.shapes = replica.shapes

    def named_tensors(self) -> dict[str, torch.Tensor]:
        return {}

    def load_named_tensors(self, tensors: dict[str, torch.Tensor]) -> None:
        """Do nothing, because the model no longer exists."""

    def optimizer_state(self) -> dict[str, Any]:
        return {}

    def load_optimizer_state(self, state: dict[str, Any]) -> None:
        """Do nothing, because the optimizer no longer exists."""


class WeakReplica:
    """A weak proxy for a model replica, so that a rule can store it without keeping it alive."""

    def __init__(self, replica: ModuleReplica) -> None:
        self._replica = weakref.ref(replica)
        self._remains = _Remains(replica)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._replica() or self._remains, name)


def _check_length(rule: Rule) -> None:
    """Warn if training ended before the workers had synchronized often enough.

    With an asynchronous rule, all ranks must call this.
    """
    comm = rule.comm
    if comm.size == 1:
        return
    period = rule.options.steps_apart
    if comm.host_count == 1 and hasattr(rule.options, "inner"):
        period = rule.options.inner.options.steps_apart  # That level already reaches all workers.
    # Unlike the session's record, this one includes the steps before a resume.
    run = Record(steps=rule.steps, has_exchanged=rule.steps >= period)
    if rule.options.asynchronous and rule.options.steps_apart > 1:
        # Asynchronous workers may each have run a different number of steps.
        own = [run.steps, run.has_exchanged or bool(rule.recorder.exchanges)]
        total, exchanged = comm.allreduce_scalars(own, "the end of the training loop")
        run = Record(steps=total / comm.size, has_exchanged=exchanged > 0)
    if comm.rank == 0 and (warning := too_few_rounds(rule.options, rule.steps)):
        session_logger.warning(warning)
    if comm.rank == 0 and verdict(run) == "no exchange":
        session_logger.warning(
            f"the workers synchronize every {period:,.0f} steps, but training ended after only "
            f"{run.steps:,.0f}, so each worker trained independently. Use a shorter period."
        )


def _delivers(rule: Rule) -> bool:
    """Return whether `rule.deliver` can replace `finish`, which a custom rule may override."""
    # The most derived class that defines one of the two decides. Our own rules need no check.
    for kind in type(rule).__mro__:
        if "deliver" in vars(kind) or kind.__module__.startswith("arignote."):
            break
        if "finish" in vars(kind):
            return False
    return True


class Attachment:
    """The resources of a training session that must be closed when its module stops training.

    Attributes:
        owner: a weak reference to the `Session`.
        comm: a communicator that only this attachment uses, or None.
        hooks: the handles of the hooks that the session registered on parameters.
        on_leave: callbacks that deliver pending messages, before or instead of `on_close`.
        on_close: callbacks that run after the rule has finished, with the communicator of all
            workers. They must not refer to the module.
    """

    def __init__(self, owner: Any, replica: ModuleReplica, rule: Rule) -> None:
        internals.require("autograd's engine", "arignote.attach")
        internals.require("the count of a tensor's changes", "arignote.attach")
        internals.require("the kinds of backward passes", "arignote.all_gather")
        self.owner = weakref.ref(owner)
        self.rule = rule
        self.replica: Any = WeakReplica(replica)
        self.comm: Communicator | None = None
        self.events: LoopEvents | None = None
        self.hooks: list[Any] = []
        self.on_leave: list[Callable[[], None]] = []
        self.on_close: list[Callable[[Communicator], None]] = []
        self.is_closed = False
        self.needs_all = False
        """Whether closing also involves workers outside the rule's communicator."""
        # Bare tensors have no layer that could keep their session alive.
        is_bare = isinstance(replica.module, nn.ParameterList | nn.ParameterDict)
        self._kept = owner if is_bare and not replica.optimizers else None

    @property
    def can_leave_alone(self) -> bool:
        """Whether this worker can exit with `leave_alone` instead of the collective `close`."""
        # Writing the run summary, finalizing MPI and closing GPU routes all need every worker.
        if self.needs_all or self.events is not None or not self.rule.comm.uses_gloo:
            return False
        return _delivers(self.rule) and not self.rule.exchange.is_on_gpus

    def leave_alone(self) -> None:
        """Finish sending pending messages, so that this worker can exit without the others."""
        self.is_closed = True
        self._deliver()
        self.rule.deliver()
        _check_length(self.rule)

    def _deliver(self) -> None:
        while self.on_leave:
            self.on_leave.pop(0)()

    def close(self, workers: Communicator) -> None:
        """Finish the rule and free its resources. All ranks must call this."""
        self.is_closed = True
        self._kept = None
        while self.hooks:
            self.hooks.pop().remove()
        self.replica.collect_parameters()
        self.rule.finish(self.replica)
        _check_length(self.rule)
        if self.events is not None:
            self.events.close()
        self._deliver()
        while self.on_close:
            self.on_close.pop(0)(workers)
        if self.comm is not None:
            self.comm.close()
        # The script may keep a reference to its replica, so free the buffers of the rule and its
        # route explicitly.
        self.replica = None
        self.events = None
        Driver(self.rule).free()
