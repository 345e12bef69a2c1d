"""Follow the backward passes of an attached module, through hooks on its parameters.

A pass begins with the first gradient, or with a weighted loss. Each gradient is multiplied by the
share of this worker's batch before it is accumulated, and is handed to the exchange afterwards. A
callback at the end of the pass waits for the means.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch.utils.checkpoint import CheckpointFunction

from arignote.base.errors import UserError
from arignote.base.log import logger
from arignote.comm.differentiable import backward_has_a_sum
from arignote.engine.batch_norm import SynchronizedBatchNorm
from arignote.replica.module_replica import ModuleReplica
from arignote.replica.weighted import Term, WeightedSum, weigh, will_run
from arignote.script.averaging import Averaging
from arignote.script.batches import BatchInfo, Loop, Loops, batch_info


class _Pass:
    """One backward pass. Only torch's callback refers to it, so it disappears if the pass fails."""

    def __init__(self, loop: Loop, batch: BatchInfo, share: float | None, *, syncs: bool) -> None:
        self.loop, self.batch, self.share, self.syncs = loop, batch, share, syncs
        self.accumulates = False
        """Whether it has reached a parameter, which `torch.autograd.grad` never does."""
        self.scaled: set[int] = set()
        """The ids of the parameters whose gradient it has multiplied by the share."""


class Backward:
    """The backward passes of one attached module.

    Args:
        averaging: None if this worker's gradients are not exchanged.
        handles: gets the handles of all hooks.
    """

    node_hooks = 1

    def __init__(
        self,
        replica: ModuleReplica,
        averaging: Averaging | None,
        loops: Loops,
        weighted: WeightedSum,
        workers: int,
        handles: list[Any],
    ) -> None:
        self._replica, self._averaging, self._loops = replica, averaging, loops
        self.weighted, self._workers, self._handles = weighted, workers, handles
        self._nodes: dict[int, Any] = {}
        """Autograd's accumulation node of each parameter. Torch frees nodes that nobody holds."""
        self._running: Callable[[], _Pass | None] = lambda: None
        self.in_no_sync = False
        self.is_exchanging = False
        """Whether other workers are waiting for the gradients of a pass that has not ended."""
        self.has_unsynced = False
        """Whether the last backward pass ran inside `no_sync`."""
        self.on_begin: Callable[[], None] = lambda: None
        """It is called when a backward pass begins."""
        self._has_warned = self._has_new = False
        replica.passes = weakref.ref(self)
        self.hook_anew()
        CheckpointFunction.backward = _Segment.backward  # type: ignore[method-assign]

    def hook_anew(self) -> None:
        """Put the hooks on the parameters that the replica trains, and on no others."""
        while self._handles:
            self._handles.pop().remove()
        self._nodes.clear()
        self._hook(self._replica.trained)

    def _hook(self, parameters: Iterable[torch.Tensor]) -> None:
        # A strong reference would form a cycle through torch's C++ objects, which Python's garbage
        # collector cannot see.
        this = weakref.ref(self)
        for parameter in parameters:
            required = parameter.requires_grad
            with torch.enable_grad():
                view: Any = parameter.requires_grad_(True).view_as(parameter)
            # Not a hook on the parameter itself, which torch.autograd.grad would call too.
            node, old = view.grad_fn.next_functions[0][0], self._nodes.get(id(parameter))
            self._nodes[id(parameter)] = node
            if node is not old:
                hook = partial(_before, this, weakref.ref(parameter))
                self._handles.append(node.register_prehook(hook))
            if old is None:
                register: Any = parameter.register_post_accumulate_grad_hook
                self._handles.append(register(partial(_after, this, self._averaging is not None)))
            parameter.requires_grad_(required)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within the context, backward passes only accumulate."""
        before, self.in_no_sync = self.in_no_sync, True
        try:
            yield
        finally:
            self.in_no_sync = before

    def weigh(self, loss: Any, count: Any) -> torch.Tensor:
        """See `AttachedReplica.weighted`."""
        result, term = weigh(loss, count)
        if result.requires_grad:
            term.on_backward = self._on_term
            self.weighted.add(term)
        return result

    def batch_of(self, loop: Loop) -> tuple[BatchInfo, float | None]:
        """Return the batch of `loop` among the workers that average, and its gradient's factor."""
        batch = loop.batch
        if self._averaging is None:
            # Gradients are not weighted here; only that of a repeated batch is dropped.
            return batch, None if batch.samples else 0.0
        comm = self._averaging.comm
        if batch.share is not None and comm.size != len(batch.counts):
            # With a two-level rule, the mean is that of this host's workers.
            batch = batch_info([batch.counts[peer.rank] for peer in comm.peers], comm.rank)
        return batch, batch.share if batch.samples else 0.0

    def _begin(self) -> _Pass:
        """Return the running pass; begin it if this is the first that we hear of it."""
        running = self._running()
        if running is not None:
            return running
        self.refuse_after_failure()
        averaging = self._averaging
        loop = self._loops.train(self._workers, weighs=averaging is not None)
        if averaging is not None and not self.has_unsynced:
            averaging.before_first_pass()
        self.on_begin()
        # Scripts that were written for DDP set its attribute, instead of calling `no_sync`.
        is_required = getattr(self._replica.module, "require_backward_grad_sync", True)
        more_follow = self.in_no_sync or not is_required
        syncs = averaging is not None and not more_follow
        running = _Pass(loop, *self.batch_of(loop), syncs=syncs)
        self._running = weakref.ref(running)
        _Segment.at_end_of_backward(partial(self._end, running))
        self._hook_new(running)
        # Gradients that mix between the workers in this pass must have one divisor.
        agrees = syncs or (self.weighted.is_used and self._mixes_workers())
        self.weighted.begin_pass(
            self._replica.to_train() if self._has_new else self._replica.trained,
            averaging.comm if averaging is not None and agrees else None,
            running.share,
            more_follow=more_follow,
        )
        if len(self.weighted.terms) > 1 and not self._has_warned:
            self._has_warned = True
            if averaging is not None and averaging.comm.peers[averaging.comm.rank].rank == 0:
                logger.warning(
                    "one backward() has several results of replica.weighted, which count as parts "
                    "of one mean; if they are different losses, weight only one of them"
                )
        return running

    def _mixes_workers(self) -> bool:
        layers = self._replica.module.modules()
        is_synchronized = any(isinstance(m, SynchronizedBatchNorm) and m.training for m in layers)
        return is_synchronized or backward_has_a_sum()

    def _hook_new(self, running: _Pass) -> None:
        """Hook the parameters that were unfrozen or added since the last pass."""
        needs_them = self._averaging is not None or self.weighted.is_used
        missing = self._replica.missing() if needs_them else []
        self._has_new = bool(missing)
        unhooked = [parameter for parameter in missing if id(parameter) not in self._nodes]
        for parameter in unhooked:
            # This pass may have reached it before any parameter that had a hook.
            self._scale_late(parameter, running)
        self._hook(unhooked)

    def _scale_late(self, parameter: torch.Tensor, running: _Pass) -> None:
        if parameter.grad is not None and running.share is not None:
            parameter.grad = _scaled(parameter.grad, running.share)

    def _on_term(self, term: Term, loss: torch.Tensor) -> None:
        if self._nodes:
            self._begin()
            self.weighted.reached(term, loss)

    def before(self, parameter: torch.Tensor, gradient: torch.Tensor | None) -> torch.Tensor | None:
        """Return what backward is to accumulate in place of `gradient`."""
        running = self._accumulating()
        running.scaled.add(id(parameter))
        if gradient is None:
            return None
        if self._replica.flat_gradients is not None:
            self._replica.flat_gradients.arriving(parameter)
        if running.share is not None:
            gradient = _scaled(gradient, running.share)
        self.weighted.note(parameter, gradient)
        return gradient

    def accumulated(self, parameter: torch.Tensor) -> None:
        """Hand the gradient that backward has accumulated for `parameter` to the exchange."""
        running = self._accumulating()
        if id(parameter) not in running.scaled:
            # Torch replaces the nodes of parameters that move to another device or dtype.
            self._scale_late(parameter, running)
            self._hook(self._replica.trained)
        if running.syncs and not self._has_new and self._averaging is not None:
            self._averaging.arrived(parameter)

    def running_pass(self) -> tuple[float | None, bool]:
        """See `factors.Passes`."""
        running = self._accumulating()
        return running.share, running.syncs and not (self._has_new or self.weighted.notes_others)

    def _accumulating(self) -> _Pass:
        running = self._running() or self._begin()
        if not running.accumulates:
            running.accumulates = True
            self.has_unsynced = self._averaging is not None and not running.syncs
            if self._averaging is not None and running.syncs:
                self.is_exchanging = True
                if not self._has_new and self._replica.flat_gradients is not None:
                    self._replica.flat_gradients.begin()
        return running

    def _end(self, running: _Pass) -> None:
        self._running = lambda: None
        is_weighted = bool(self.weighted.terms)
        if self._averaging is not None and running.syncs and running.accumulates:
            self.is_exchanging = False
            if self._has_new:
                self.follow_layout(after_backward=True)
            self._averaging.average(running.loop, running.batch, is_weighted=is_weighted)
        if self.weighted.is_used:
            self.weighted.end_pass(self._replica.optimized() or self._replica.trained)

    def follow_layout(self, *, after_backward: bool) -> None:
        """Lay the parameters out anew; collective."""
        assert self._averaging is not None
        self._averaging.follow_layout(after_backward=after_backward)
        self.hook_anew()

    def average_by_hand(self, *, in_step: bool) -> None:
        """Average gradients that no backward pass has averaged; collective.

        Args:
            in_step: the script has not asked for it, and may have clipped its own gradients.
        """
        averaging = self._averaging
        loop = self._loops.train(self._workers, weighs=averaging is not None)
        if averaging is None:
            return
        batch, share = self.batch_of(loop)
        if self._replica.missing():
            self.follow_layout(after_backward=True)
        averaging.before_first_pass()
        found = [p for p in self._replica.trained if p.grad is not None]
        late = averaging.describe_late(found) if in_step else None
        if self.has_unsynced:
            self.weighted.agree(averaging.comm)
        elif share is not None:
            for parameter in found:
                parameter.grad = _scaled(parameter.grad, share)  # type: ignore[arg-type]
        self.has_unsynced = False
        averaging.average(loop, batch, is_weighted=True, late=late)

    def is_reached(self) -> bool:
        """Return whether the running backward pass reaches one of the parameters."""
        return any(map(will_run, self._nodes.values()))

    def refuse_after_failure(self) -> None:
        """Raise a UserError if a pass has begun an exchange, and has not ended it."""
        if self.is_exchanging:
            raise UserError(
                "a backward pass failed on this worker while the others were waiting for its "
                "gradients: let the error end the run, then resume it"
            )

    def close(self) -> None:
        """Let go of the parameters."""
        self._nodes.clear()


def _scaled(gradient: torch.Tensor, share: float) -> torch.Tensor:
    values = gradient.detach()
    # A worker without a batch of its own contributes nothing, not even a NaN.
    scaled = values * share if share else torch.zeros_like(values)
    # A backward pass through this gradient is multiplied by the share itself.
    return scaled + (gradient - values) if gradient.requires_grad else scaled


def _before(
    this: weakref.ref[Backward],
    parameter: weakref.ref[torch.Tensor],
    gradients: Sequence[torch.Tensor | None],
) -> tuple[torch.Tensor] | None:
    owner, tensor = this(), parameter()
    changed = None if owner is None or tensor is None else owner.before(tensor, gradients[0])
    return None if changed is None or changed is gradients[0] else (changed,)


def _after(this: weakref.ref[Backward], averages: bool, parameter: torch.Tensor) -> None:
    owner = this()
    if owner is not None:
        owner.accumulated(parameter)
    elif averages:
        raise UserError(
            "a parameter is trained although the module that was attached with it is gone: keep "
            "the module, or what arignote.attach returns, in a variable"
        )


class _Segment:
    """The backward pass of a segment of `torch.utils.checkpoint(use_reentrant=True)`.

    Such a segment runs a complete backward pass inside the outer one. Callbacks queued there run
    when the inner pass ends, which is too early, so we queue them after the outermost segment.
    """

    _waiting: list[Callable[[], None]] | None = None
    _original: Callable[..., Any] = CheckpointFunction.backward

    @staticmethod
    def at_end_of_backward(callback: Callable[[], None]) -> None:
        """Run `callback` when the outermost backward pass ends."""
        if _Segment._waiting is None:
            torch.autograd.Variable._execution_engine.queue_callback(callback)
        else:
            _Segment._waiting.append(callback)

    @staticmethod
    def backward(context: Any, *gradients: Any) -> Any:
        """Replaces `CheckpointFunction.backward`."""
        if _Segment._waiting is not None:
            return _Segment._original(context, *gradients)
        waiting = _Segment._waiting = []
        try:
            result = _Segment._original(context, *gradients)
        finally:
            _Segment._waiting = None
        for callback in waiting:
            _Segment.at_end_of_backward(callback)
        return result
