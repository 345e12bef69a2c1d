"""Hook into a user's backward passes to weight each batch and trigger gradient averaging."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from arignote.comm.differentiable import backward_has_a_sum
from arignote.engine.batch_norm import SynchronizedBatchNorm
from arignote.replica.gradients.passes import Pass, WatchedPasses, scale_gradient
from arignote.replica.gradients.weighted import WeightedSum
from arignote.replica.module_replica import ModuleReplica
from arignote.session.averaging import Averaging
from arignote.session.batches import BatchInfo, Loop, Loops, batch_info


class Backward(WatchedPasses):
    """Tracks the backward passes of one module and decides when to average its gradients.

    Args:
        averaging: None if this worker's gradients are not exchanged.
        handles: a list to which the handles of all registered hooks are appended.
    """

    def __init__(
        self,
        replica: ModuleReplica,
        averaging: Averaging | None,
        loops: Loops,
        weighted: WeightedSum,
        workers: int,
        handles: list[Any],
    ) -> None:
        self._averaging = averaging
        self._loops = loops
        self._workers = workers
        self.in_no_sync = False
        self.on_begin: Callable[[], None] = lambda: None
        """Called when a backward pass begins."""
        self.on_late_sync: Callable[[], None] = lambda: None
        """Called when a backward pass that began in `no_sync` averages its gradients after all."""
        super().__init__(replica, weighted, handles, averages=averaging is not None)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally within this context, without averaging them."""
        before = self.in_no_sync
        self.in_no_sync = True
        try:
            yield
        finally:
            self.in_no_sync = before

    def batch_of(self, loop: Loop) -> tuple[BatchInfo, float | None]:
        """Return the current batch of `loop` and the factor by which to scale its gradient."""
        batch = loop.batch
        if self._averaging is None:
            # Gradients are not weighted here; only a repeated batch's gradient is dropped.
            share = None if batch.samples else 0.0
            return batch, share
        comm = self._averaging.comm
        if batch.share is not None and comm.size != len(batch.counts):
            # With a two-level rule, the mean is taken over this host's workers only.
            counts = [batch.counts[peer.rank] for peer in comm.peers]
            batch = batch_info(counts, comm.rank)
        if not batch.samples:
            return batch, 0.0
        return batch, batch.share

    def plan(self) -> Pass:
        averaging = self._averaging
        loop = self._loops.train(self._workers, weighs=averaging is not None)
        if averaging is not None and not self.has_unsynced:
            averaging.before_first_pass()
        self.on_begin()
        more_follow = self.only_accumulates()
        batch, share = self.batch_of(loop)
        if averaging is None:
            return Pass(share, False, more_follow, None, lambda: None)
        # If this pass combines gradients across workers, all must use the same loss divisor.
        mixes = not more_follow or (self.weighted.is_used and self._mixes_workers())
        comm = averaging.comm if mixes else None

        def exchange() -> None:
            averaging.average(loop, batch, terms=len(self.weighted.terms))

        return Pass(share, not more_follow, more_follow, comm, exchange)

    def only_accumulates(self) -> bool:
        if self.in_no_sync:
            return True
        # Some DDP scripts set `require_backward_grad_sync` instead of calling `no_sync`.
        return not getattr(self._replica.module, "require_backward_grad_sync", True)

    def sync_late(self) -> None:
        self.on_late_sync()
        self.average_by_hand(in_step=False)

    def _mixes_workers(self) -> bool:
        layers = self._replica.module.modules()
        is_synchronized = any(isinstance(m, SynchronizedBatchNorm) and m.training for m in layers)
        return is_synchronized or backward_has_a_sum()

    def arrived(self, parameter: torch.Tensor) -> None:
        assert self._averaging is not None
        self._averaging.probe(parameter)
        super().arrived(parameter)

    def follow_layout(self, *, after_backward: bool) -> None:
        assert self._averaging is not None
        self._averaging.follow_layout(after_backward=after_backward)
        self.hook_anew()

    def average_by_hand(self, *, in_step: bool) -> None:
        """Average gradients that no backward pass has averaged. All ranks must call this.

        Args:
            in_step: whether `optimizer.step()` triggered this, so gradients may be clipped already.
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
            # The passes under `no_sync` have applied the batch's weight already.
            self.weighted.agree(averaging.comm)
        else:
            for parameter in found:
                scale_gradient(parameter, share)
        self.has_unsynced = False
        averaging.average(loop, batch, terms=1, late=late)
