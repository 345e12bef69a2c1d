"""Hook into a module's backward passes, and copy each gradient into the flat gradient vectors.

The built-in trainer runs the backward pass itself (`OwnPasses`). A user's script can call backward
at any time, so `WatchedPasses` detects when a pass starts and ends. A pass starts with the first
gradient or with a weighted loss. Each gradient is multiplied by this worker's loss weight
(`share`), accumulated, and passed to the exchange. A callback at the end waits for the averages.
"""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import torch
from torch import nn

from arignote.base import internals, nccl_order
from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.replica.gradients import graph, products
from arignote.replica.gradients.factors import Passes, accumulator_of
from arignote.replica.gradients.flat import FlatGradients
from arignote.replica.gradients.weighted import Term, WeightedSum, weigh


class OwnPasses:
    """Runs the backward pass for Arignote's built-in trainer, once per step."""

    node_hooks = 0

    def __init__(self, gradients: FlatGradients) -> None:
        internals.require("autograd's engine", "the exchange in backward()")
        self._gradients = gradients
        self._is_last = False
        places = gradients.places
        self._direct = {
            key: place.view
            for key, place in places.items()
            if products.can_write_directly(place.view)
        }
        """The bucket views into which backward writes directly, by the id of the weight."""
        hook = partial(_after, weakref.ref(self), False)
        self._handles = [
            place.tensor.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
            for place in places.values()
        ]

    def begin(self, samples: float) -> None:
        """Signal the step's last backward pass, so that communication can overlap with it."""
        self._gradients.begin(samples)
        self._is_last = self._gradients.listener is not None

    def end(self) -> None:
        """Finish the step's backward passes by collecting the remaining gradients."""
        self._is_last = False
        self._gradients.collect()

    def backward(self, loss: torch.Tensor, samples: float) -> None:
        """Run the last backward pass of a step."""
        gradients = self._gradients
        # The gradients of an empty batch are dropped, so none of them may be sent.
        may_send = gradients.listener is not None and samples > 0
        # An inner pass may add to a gradient that has already been sent.
        if may_send and not graph.has_inner_backward(loss):
            self.begin(samples)
        watching = None
        if self._direct or gradients.factors:
            # Both need delayed products, which `graph` sets up before the pass runs.
            watching = graph.watch()
        products.direct_places.update(self._direct)
        try:
            loss.backward()  # type: ignore[no-untyped-call]
        finally:
            for key in self._direct:
                del products.direct_places[key]
            if watching is not None:
                watching.remove()

    def accumulated(self, parameter: torch.Tensor) -> None:
        """Copy a parameter's newly accumulated gradient into the flat vectors."""
        self._gradients.arrived(parameter, is_last=self._is_last)

    def running_pass(self) -> tuple[float | None, bool]:
        """Return the loss weight (always None) and whether gradients are sent during backward."""
        return None, self._is_last

    def close(self) -> None:
        """Remove the hooks, and stop copying gradients into the flat vectors."""
        while self._handles:
            self._handles.pop().remove()
        self._direct = {}
        self._gradients.copies = False


@dataclass(eq=False)
class Pass:
    """The state of one running backward pass.

    Only autograd's callback holds a strong reference to it, so it is freed if the pass fails.
    """

    share: float | None
    """The loss weight, by which its gradients are multiplied; None means 1."""
    syncs: bool
    """Whether it ends in an exchange."""
    more_follow: bool
    """Whether the step is known to have another pass."""
    mixing: Communicator | None
    """The workers whose gradients are combined during or after this pass."""
    exchange: Callable[[], None]
    """Averages the gradients; it is called at the end of a pass that syncs."""
    accumulates: bool = False
    """Whether it has reached a parameter, which `torch.autograd.grad` never does."""
    syncs_late: bool = False
    """Whether the pass began inside `no_sync`, but the script left that block for an inner pass.

    Gradient caching runs one inner pass per micro-batch, and synchronizes only the last one.
    """
    scaled: set[int] = field(default_factory=set)
    """The ids of the parameters whose gradient it has multiplied by the loss weight."""


class WatchedReplica(Protocol):
    """The replica interface that `WatchedPasses` needs. `ModuleReplica` implements it."""

    module: nn.Module
    trained: list[nn.Parameter]
    flat_gradients: FlatGradients | None
    passes: Callable[[], Passes | None]

    def optimized(self) -> list[nn.Parameter]:
        """Return the tensors that the optimizers update."""

    def missing(self) -> list[nn.Parameter]:
        """Return the parameters that require gradients but are not in the flat vectors yet."""

    def to_train(self) -> list[nn.Parameter]:
        """Return the parameters that the flat vectors will hold once they are rebuilt."""


class WatchedPasses(ABC):
    """Uses autograd hooks to track the backward passes that a user's script runs.

    Subclasses implement `plan` to decide how each pass is weighted and synchronized.

    Args:
        averages: whether this worker's gradients are exchanged.
        handles: the list to which the handles of all hooks are added.
    """

    node_hooks = 1

    def __init__(
        self, replica: WatchedReplica, weighted: WeightedSum, handles: list[Any], *, averages: bool
    ) -> None:
        internals.require("autograd's engine", "the exchange in backward()")
        internals.require("its reentrant checkpoints", "the exchange in backward()")
        self._replica = replica
        self._averages = averages
        self.weighted = weighted
        self._handles = handles
        self._nodes: dict[int, Any] = {}
        """Each parameter's accumulation node, kept because PyTorch frees unreferenced nodes."""
        self._running: Callable[[], Pass | None] = lambda: None
        self.is_exchanging = False
        """Whether other workers are waiting for the gradients of a pass that has not ended."""
        self.has_unsynced = False
        """Whether the last backward pass accumulated gradients without synchronizing them."""
        self._has_new = False
        """Whether this pass trains parameters that are not in the flat vectors yet."""
        replica.passes = weakref.ref(self)
        if not all(parameter.is_cpu for parameter in replica.trained):
            nccl_order.modules.add(self)
        self.hook_anew()

    @abstractmethod
    def plan(self) -> Pass:
        """Return a `Pass` that describes how to handle the backward pass that is starting."""

    @abstractmethod
    def only_accumulates(self) -> bool:
        """Return whether the script is within `no_sync` now."""

    @abstractmethod
    def sync_late(self) -> None:
        """Average the gradients after a backward pass that left `no_sync` partway through.

        All ranks must call this.
        """

    @abstractmethod
    def follow_layout(self, *, after_backward: bool) -> None:
        """Rebuild the flat vectors and re-register the hooks. All ranks must call this."""

    def arrived(self, parameter: torch.Tensor) -> None:
        """Copy the local gradient of `parameter` into the flat vectors for communication."""
        assert self._replica.flat_gradients is not None
        self._replica.flat_gradients.arrived(parameter)

    def hook_anew(self) -> None:
        """Remove all gradient hooks, and register new ones on the currently trained parameters."""
        while self._handles:
            self._handles.pop().remove()
        self._nodes.clear()
        self._handles.append(graph.watch())
        self._hook(self._replica.trained)

    def _hook(self, parameters: Iterable[torch.Tensor]) -> None:
        # A strong reference would form a cycle through torch's C++ objects, which Python's garbage
        # collector cannot see.
        this = weakref.ref(self)
        for parameter in parameters:
            # Not a hook on the parameter itself, which torch.autograd.grad would call too.
            node = accumulator_of(parameter)
            old = self._nodes.get(id(parameter))
            self._nodes[id(parameter)] = node
            if node is not old:
                hook = partial(_before, this, weakref.ref(parameter))
                self._handles.append(node.register_prehook(hook))
            if old is None:
                # Torch rejects a hook on a frozen parameter, which may be trained again later.
                required = parameter.requires_grad
                register: Any = parameter.requires_grad_(True).register_post_accumulate_grad_hook
                self._handles.append(register(partial(_after, this, self._averages)))
                parameter.requires_grad_(required)

    def weigh(self, loss: Any, count: Any) -> torch.Tensor:
        """Wrap `loss` so that its gradient is weighted by `count`, such as its number of tokens."""
        result, term = weigh(loss, count)
        if result.requires_grad:
            term.on_backward = self._on_term
            self.weighted.add(term)
        return result

    def _begin(self) -> Pass:
        """Return the state of the current backward pass, creating it on the first call."""
        running = self._running()
        if running is not None:
            return running
        self.refuse_after_failure()
        running = self.plan()
        self._running = weakref.ref(running)
        graph.at_end_of_backward(partial(self._end, running))
        self._hook_new(running)
        parameters = self._replica.trained
        if self._has_new:
            parameters = self._replica.to_train()
        self.weighted.begin_pass(
            parameters, running.mixing, running.share, more_follow=running.more_follow
        )
        return running

    def _hook_new(self, running: Pass) -> None:
        """Register hooks on parameters that were unfrozen or added since the last backward pass."""
        missing = []
        if self._averages or self.weighted.is_used:
            missing = self._replica.missing()
        self._has_new = bool(missing)
        unhooked = [parameter for parameter in missing if id(parameter) not in self._nodes]
        for parameter in unhooked:
            # Backward may have accumulated this gradient before any hook ran, so scale it now.
            scale_gradient(parameter, running.share)
        self._hook(unhooked)

    def _on_term(self, term: Term, loss: torch.Tensor) -> None:
        if self._nodes:
            self._begin()
            self.weighted.reached(term, loss)

    def before(self, parameter: torch.Tensor, gradient: torch.Tensor | None) -> torch.Tensor | None:
        """Scale `gradient` by this worker's loss weight before autograd accumulates it."""
        running = self._accumulating()
        running.scaled.add(id(parameter))
        if gradient is None:
            return None
        if self._replica.flat_gradients is not None:
            self._replica.flat_gradients.arriving(parameter)
        if running.share is not None:
            gradient = scaled(gradient, running.share)
        self.weighted.note(parameter, gradient)
        return gradient

    def accumulated(self, parameter: torch.Tensor) -> None:
        """Handle a newly accumulated gradient, passing it on if this backward pass synchronizes."""
        running = self._accumulating()
        if id(parameter) not in running.scaled:
            # Torch replaces the nodes of parameters that move to another device or dtype.
            scale_gradient(parameter, running.share)
            self._hook(self._replica.trained)
        if running.syncs and not self._has_new:
            self.arrived(parameter)

    def running_pass(self) -> tuple[float | None, bool]:
        """Return the current backward pass's loss weight, and whether an exchange follows it."""
        running = self._accumulating()
        # New parameters wait for a new layout, and `weighted.note` needs dense gradients.
        is_sent_next = running.syncs and not (self._has_new or self.weighted.notes_others)
        return running.share, is_sent_next

    def _accumulating(self) -> Pass:
        """Return the current backward pass, and mark it as having accumulated gradients."""
        running = self._running() or self._begin()
        if not running.accumulates:
            running.accumulates = True
            self.has_unsynced = self._averages and not running.syncs
            if running.syncs:
                self.is_exchanging = True
                if not self._has_new and self._replica.flat_gradients is not None:
                    # The hooks have applied the loss weight, so all workers count equally.
                    self._replica.flat_gradients.begin(1)
        if running.more_follow and not self.only_accumulates():
            running.syncs_late = True
        return running

    def _end(self, running: Pass) -> None:
        """Synchronize the gradients if needed. Autograd calls this when the backward pass ends."""
        self._running = lambda: None
        if running.syncs and running.accumulates:
            self.is_exchanging = False
            if self._has_new:
                self.follow_layout(after_backward=True)
            running.exchange()
        if self.weighted.is_used:
            self.weighted.end_pass(self._replica.optimized() or self._replica.trained)
        if running.syncs_late:
            self.sync_late()

    def is_reached(self) -> bool:
        """Return whether the running backward pass reaches one of the parameters."""
        return any(map(internals.will_run, self._nodes.values()))

    def refuse_after_failure(self) -> None:
        """Raise a UserError if an earlier backward pass failed during gradient synchronization."""
        if self.is_exchanging:
            raise UserError(
                "a backward pass failed on this worker while the other workers were waiting for "
                "its gradients, so training cannot continue. Let the exception end the run "
                "instead of catching it, and then resume the run."
            )

    def close(self) -> None:
        """Release the references to the parameters' autograd nodes."""
        nccl_order.modules.discard(self)
        self._nodes.clear()


def scale_gradient(parameter: torch.Tensor, share: float | None) -> None:
    """Multiply `parameter.grad` by the loss weight `share`, for gradients that the hooks missed."""
    if parameter.grad is not None and share is not None:
        parameter.grad = scaled(parameter.grad, share)


def scaled(gradient: torch.Tensor, share: float) -> torch.Tensor:
    """Return `gradient` multiplied by `share`, the loss weight of this worker's batch."""
    values = gradient.detach()
    # A worker without a batch of its own contributes nothing, not even a NaN.
    result = values * share if share else torch.zeros_like(values)
    if not gradient.requires_grad:
        return result
    # The difference is zero but keeps the autograd graph. It is not scaled, because a backward pass
    # through this gradient applies the loss weight itself.
    return result + (gradient - values)


def _before(
    this: weakref.ref[WatchedPasses],
    parameter: weakref.ref[torch.Tensor],
    gradients: Sequence[torch.Tensor | None],
) -> tuple[torch.Tensor] | None:
    """Autograd pre-hook that scales a gradient before it is accumulated into `.grad`."""
    owner = this()
    tensor = parameter()
    if owner is None or tensor is None:
        return None
    changed = owner.before(tensor, gradients[0])
    if changed is None or changed is gradients[0]:
        return None
    return (changed,)


def _after(
    this: Callable[[], OwnPasses | WatchedPasses | None], averages: bool, parameter: torch.Tensor
) -> None:
    """Post-accumulate hook that reports `parameter`'s new gradient to the backward tracker."""
    owner = this()
    if owner is not None:
        owner.accumulated(parameter)
    elif averages:
        raise UserError(
            "a parameter received a gradient after its attached module was garbage collected. "
            "Keep a reference to the module or to the object that arignote.attach returns."
        )
