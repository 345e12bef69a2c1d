"""Detect DDP weights that diverge under `qsgd`, and reset them to the first worker's values.

A correct script can cause this, for example with stochastic rounding. The run stops only if the
optimizers' settings differ too.

    passes 1, 2, 4, ...   all-reduce the minimum and maximum of a sample, in the background
    the next pass         all workers read the same bounds, and so reach the same verdict
    its last bucket       broadcast the weights, which the rest of the pass no longer needs

Weights may differ for part of each step: during backward with sharpness-aware minimization, and
right after the update if an optimizer shards its work. So a second sample is taken at the end of
the previous `optimizer.step()`, and weights count as different only if both samples differ.
"""

from __future__ import annotations

import functools
import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from arignote.base import accelerator, internals, wording
from arignote.base.accelerator import Reading
from arignote.base.internals import reducer
from arignote.base.internals.reducer import Wrapper
from arignote.comm.waiting import say
from arignote.drop_in.checks.same_optimizers import OptimizerCheck
from arignote.drop_in.checks.weight_check import Layout, Values, differing, sample_of
from arignote.drop_in.ddp.missed_gradients import unfrozen_names
from arignote.drop_in.qsgd.start import broadcast_differing_
from arignote.replica.probe import can_sample

_RARELY = 256
"""The largest interval, in backward passes, between two comparisons."""
_AFTER_BROADCAST = 8
"""The interval after a broadcast. As under FSDP, it limits the traffic that drift can cause."""
_MOST_STEPS = 16
"""After this many steps without a backward pass, assume that the script trains another model."""
_ELEMENTS = 1024
_OF_EACH = 2, 64
"""The minimum and maximum sample size per tensor. A whole sample has about `_ELEMENTS` elements."""

_drifts: weakref.WeakSet[Drift] = weakref.WeakSet()


@functools.cache
def watch_steps() -> None:
    """Register the global optimizer hook. The first call must not come from another such hook."""
    register_optimizer_step_post_hook(_after_step)


@internals.not_compiled
def _after_step(optimizer: Optimizer, *_: object) -> None:
    if not torch.compiler.is_compiling():
        for drift in list(_drifts):
            drift.after_step(optimizer)


@internals.not_compiled
class Drift:
    """Keeps the weights of one DDP module equal. All of its ranks must create it in the same pass.

    Attributes:
        is_busy: whether `after_buckets` has anything to do in this backward pass.
    """

    def __init__(self, wrapper: Wrapper) -> None:
        self._wrapper = wrapper
        self._ranks = dist.get_process_group_ranks(wrapper.group)
        self._names = set(reducer.parameters_of_reducer(wrapper.ddp))
        this = weakref.proxy(self)
        self._optimizers = OptimizerCheck(
            self._ranks,
            lambda: {id(parameter): name for name, parameter in this.parameters().items()},
            lambda: this.passes,
        )
        self.passes = 0
        self._steps_since_pass = 0
        self._next = 1
        self._interval = 1
        self._stepped: set[weakref.ref[Optimizer]] = set()
        """The optimizers that have stepped since the last synchronizing pass."""
        self._recent: dict[weakref.ref[Optimizer], bool] = {}
        """The optimizers that have stepped since the last sample, and whether any step was local,
        which means that no synchronizing pass preceded it."""
        self._sampled: list[weakref.ref[Optimizer]] = []
        """The optimizers whose steps the last sample covers."""
        self._after_step: tuple[Layout, Tensor] | None = None
        self._sent: tuple[Layout, Tensor, Any] | None = None
        self._taken: tuple[Layout, Reading] | None = None
        self._first: tuple[Layout, Values] | None = None
        self._diverged: list[str] = []
        self._warned: set[bool] = set()
        self._is_over = False
        self.is_busy = False
        _drifts.add(self)

    def after_step(self, optimizer: Optimizer) -> None:
        """Record an optimizer step, and sample the weights if the next backward pass is checked."""
        reference = weakref.ref(optimizer)
        self._recent[reference] = self._recent.get(reference) or reference in self._stepped
        self._stepped.add(reference)
        self._steps_since_pass += 1
        is_due = self.passes + 1 >= self._next and self._steps_since_pass <= _MOST_STEPS
        if is_due and not internals.is_in_backward():
            is_capturing = accelerator.is_capturing(self._wrapper.device)
            self._after_step = None if is_capturing else self._sample()

    def on_pass(self, *, is_deciding: bool) -> None:
        """Start or finish a comparison if one is due. All ranks must call this.

        Args:
            is_deciding: whether `auto` may still switch rules, which would make the weights equal.
        """
        self.passes += 1
        self._steps_since_pass = 0
        self._stepped.clear()
        if self._is_over or (self._taken is None and self.passes < self._next):
            return
        # A worker that has run out of batches keeps its weights, and makes no steps.
        if reducer.has_joined(self._wrapper.ddp) or accelerator.is_capturing(self._wrapper.device):
            self._is_over = True
            _drifts.discard(self)
            return
        if self._taken is not None:
            self._judge(*self._taken)
        if self.passes >= self._next and not (is_deciding and self.passes > 1):
            self._send()

    def after_buckets(self) -> None:
        """Receive the bounds, or broadcast diverged weights. All ranks must call this.

        Raises:
            UserError: the weights have diverged, and the optimizers' settings differ.
        """
        self.is_busy = False
        if self._sent is not None:
            (layout, bounds, work), self._sent = self._sent, None
            work.wait()
            self._taken = layout, Reading(bounds)
        if self._diverged:
            names, self._diverged = self._diverged, []
            optimizers = filter(None, (reference() for reference in self._sampled))
            self._optimizers.after_divergence(self._optimizers.groups_of(optimizers))
            self._warn(names, has_local_steps=False)
            weights = [one.data for one in self.parameters().values() if can_sample(one)]
            broadcast_differing_(weights, self._ranks[0], self._wrapper.group, self._wrapper.device)

    def parameters(self) -> dict[str, torch.nn.Parameter]:
        # The script may have replaced a parameter, so look them up again.
        ddp = self._wrapper.ddp
        named = () if ddp is None else ddp.module.named_parameters()
        return {name: parameter for name, parameter in named if name in self._names}

    def _sample(self) -> tuple[Layout, Tensor]:
        each = min(max(_ELEMENTS // len(self._names), _OF_EACH[0]), _OF_EACH[1])
        layout, values = sample_of(self.parameters(), each, self._wrapper.device)
        # The all-reduce needs the same size on all workers, whatever the script has replaced.
        padding = len(self._names) * each - len(values)
        return layout, torch.nn.functional.pad(values, (0, padding))

    def _send(self) -> None:
        self._next = self.passes + self._interval
        self._interval = min(2 * self._interval, _RARELY)
        self._names |= unfrozen_names(self._wrapper.ddp)
        layout, now = self._sample()
        earlier, self._after_step = self._after_step, None
        samples = [now, earlier[1] if earlier is not None and earlier[0] == layout else now]
        local = [reference() for reference, is_local in self._recent.items() if is_local]
        has_local_steps = bool(local and self._optimizers.groups_of(filter(None, local)))
        self._sampled = list(self._recent)
        self._recent.clear()
        # float32 holds integers exactly up to 2**24.
        facts = [now.new_full((1,), fact) for fact in (layout.checksum() >> 8, has_local_steps)]
        own = torch.cat([*samples, *facts]).nan_to_num_(0, 0, 0)
        # A single MAX all-reduce also yields the minimum, from the negated values.
        bounds = torch.stack([own, -own])
        work = dist.all_reduce(bounds, dist.ReduceOp.MAX, self._wrapper.group, async_op=True)
        self._sent = layout, bounds, work
        self.is_busy = True

    def _judge(self, layout: Layout, reading: Reading) -> None:
        self._taken = None
        bounds = reading.get().numpy()
        if bounds[:, -2].sum() or not layout.names:
            return  # The workers have sampled different tensors.
        largest, negated = bounds[:, :-2].reshape(2, 2, -1)[..., : sum(layout.lengths)]
        if self._first is None or self._first[0] != layout:
            # The first pass has no second sample, so the next comparison must confirm it.
            self._first = layout, largest[0]
            return
        now, earlier = (
            differing(high, low, layout, self._first[1])
            for high, low in zip(largest, -negated, strict=True)
        )
        names = [name for name in now if name in earlier]
        if names and bounds[0, -1]:
            # A broadcast would discard the other workers' steps, which the script may average.
            self._warn(names, has_local_steps=True)
        elif names:
            self._diverged, self.is_busy = names, True
            self._next = self.passes + _AFTER_BROADCAST
            self._interval = _AFTER_BROADCAST

    def _warn(self, names: list[str], *, has_local_steps: bool) -> None:
        if has_local_steps not in self._warned and self._wrapper.group.rank() == 0:
            word = wording.local_steps_diverge if has_local_steps else wording.weights_diverged
            say(word(self._wrapper.name, names))
        self._warned.add(has_local_steps)
