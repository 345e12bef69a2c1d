"""How long an attached module stays attached, and what is left of it when the script drops it.

The module owns its replica, so Python frees both together. But the rule's communicators and threads
can only be closed by all workers at once, and garbage is collected at a different time on each. So
the process keeps an `Attachment`, which refers to the replica weakly, and closes it at the next
collective moment: another `attach`, or the end of the script.
"""

from __future__ import annotations

import weakref
from collections import OrderedDict
from typing import Any

import torch
from torch import nn

from arignote.base import internals
from arignote.base.log import logger
from arignote.comm.base import Communicator
from arignote.comm.counter import BatchCounter
from arignote.engine.few_rounds import too_few_rounds
from arignote.replica.base import Replica
from arignote.replica.module_replica import ModuleReplica
from arignote.rules.base import Rule
from arignote.script import under_ddp
from arignote.script.events import LoopEvents

_OWNED = "_arignote_replicas"


class _Owned(list[Any]):
    """The replicas that a module keeps alive. A copy or a pickle of the module has none."""

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return OrderedDict, ()  # It is empty, and `torch.load` accepts it with weights_only=True.


def keep_alive_by_module(replica: Any) -> None:
    """Let every layer with parameters keep `replica` alive, since a container may be temporary."""
    if not replica._replica.is_ddp:
        under_ddp.replicas.add(replica)
    for layer in replica.module.modules():
        if layer is replica.module or any(p.requires_grad for p in layer.parameters(False)):
            vars(layer)[_OWNED] = _Owned([*(vars(layer).get(_OWNED) or ()), replica])


def undo_keep_alive(replica: Any) -> None:
    """Undo `keep_alive_by_module`."""
    under_ddp.replicas.discard(replica)
    for layer in replica.module.modules():
        others = [other for other in vars(layer).pop(_OWNED, None) or () if other is not replica]
        if others:
            vars(layer)[_OWNED] = _Owned(others)


class _Remains(Replica):
    """The flat weights of a model that is gone, which a rule needs in order to finish."""

    def __init__(self, replica: ModuleReplica) -> None:
        copies = None if replica.in_place else replica.flat_weights
        self.parameters = () if copies is None else copies.vectors
        self.shapes = replica.shapes

    def named_tensors(self) -> dict[str, torch.Tensor]:
        return {}

    def load_named_tensors(self, tensors: dict[str, torch.Tensor]) -> None:
        """There is nothing to load into."""

    def optimizer_state(self) -> dict[str, Any]:
        return {}

    def load_optimizer_state(self, state: dict[str, Any]) -> None:
        """There is nothing to load into."""


class WeakReplica:
    """Stands for a replica without keeping it alive, for rules that store the one they start on."""

    def __init__(self, replica: ModuleReplica) -> None:
        self._replica, self._remains = weakref.ref(replica), _Remains(replica)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._replica() or self._remains, name)


def _warn_if_too_short(rule: Rule) -> None:
    """Warn if the workers have trained, but not long enough for their rule; collective."""
    comm, options = rule.comm, rule.options
    if comm.size > 1 and comm.rank == 0 and (warning := too_few_rounds(options, rule.steps)):
        logger.warning(warning)
    if comm.size == 1 or options.steps_apart <= 1:
        return
    if comm.host_count == 1 and hasattr(options, "inner"):
        options = options.inner.options  # With two levels, it already reaches all workers.
    has_exchanged = rule.steps >= options.steps_apart
    if options.asynchronous and rule.recorder.exchanges:
        has_exchanged = True
    steps, exchanged = comm.allreduce_scalars([rule.steps, has_exchanged], "the end of its loop")
    if steps and not exchanged and comm.rank == 0:
        logger.warning(
            f"the workers exchange once in {options.steps_apart:,.0f} steps, but the training had "
            f"only {steps / comm.size:,.0f}, so each has trained on its own: use a shorter period"
        )


class Attachment:
    """What must be closed when a module is no longer trained.

    Attributes:
        owner: a weak reference to the `AttachedReplica`.
        comm: a communicator that belongs to this attachment alone, if it has one.
        hooks: the handles of its hooks on parameters.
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
        self.counters: list[BatchCounter] = []
        self.loaders: weakref.WeakSet[Any] = weakref.WeakSet()
        self.is_closed = False
        # Bare tensors have no layer that could keep their replica alive.
        is_bare = isinstance(replica.module, nn.ParameterList | nn.ParameterDict)
        self._kept = owner if is_bare and not replica.optimizers else None
        self._watch = under_ddp.watch()

    def close(self, workers: Communicator) -> None:
        """Finish the rule and free what it holds; collective.

        Args:
            workers: the communicator over which its loaders go on.
        """
        self.is_closed, self._kept = True, None
        self._watch.remove()
        while self.hooks:
            self.hooks.pop().remove()
        self.replica.collect_parameters()
        self.rule.finish(self.replica)
        _warn_if_too_short(self.rule)
        if self.events is not None:
            self.events.close()
        for counter in self.counters:
            counter.close()
        for loader in self.loaders:
            loader.outlive(workers)
        if self.comm is not None:
            self.comm.close()
        # The script may keep its replica. The rule's vectors, and those of its route, must go.
        self.replica, self.events = None, None
        for name in vars(self.rule).keys() - {"options", "recorder", "steps"}:
            delattr(self.rule, name)
