"""Run a synchronization rule on FSDP shards, driven by backward passes and optimizer steps.

The rule runs in a session among *peers*, the workers that hold the same shard on different hosts.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule

from arignote.base import accelerator, internals, rule_names
from arignote.base.internals.fsdp import is_creating_state, is_gathered
from arignote.comm.link_rate import find_link_rate
from arignote.config.rule_spec import RuleSpec
from arignote.drop_in.ddp import start
from arignote.drop_in.ddp.steps import Steps
from arignote.drop_in.fsdp import hosts
from arignote.drop_in.fsdp.drift import DriftReport, ShardDrift
from arignote.drop_in.fsdp.gradients import NewGradients, stop_for_uneven_gradient
from arignote.drop_in.fsdp.shards import Places, Shard, ShardedModel
from arignote.drop_in.tracking import optimizers
from arignote.replica import views
from arignote.replica.base import Replica
from arignote.rules import bsp
from arignote.rules.driver import uses_route
from arignote.session.averaging import Averaging
from arignote.session.backward import Backward
from arignote.session.optimizer_steps import Step


def _rule() -> RuleSpec:
    return _between_hosts(rule_names.running_rule() or "bsp")


@functools.cache
def _between_hosts(text: str) -> RuleSpec:
    rule = RuleSpec(text)
    if rule.name == "bsp":
        # No layer multiplies by a shard, so there are no sufficient factors to send. An overlap
        # thread would have nothing to do, but would stop FSDP from using NCCL during backward.
        options = rule.options.model_dump(exclude_defaults=True)
        options |= {"factors": "off", "overlap": "off"}
        return RuleSpec("bsp:" + ",".join(f"{key}={value}" for key, value in options.items()))
    # FSDP already synchronizes within a host, so use only the outer level of a two-level rule.
    return getattr(rule.options, "outer", rule)


def hosts_differ() -> bool:
    """Return whether the rule lets each host update its weights with its own gradients."""
    return not rule_names.is_qsgd(rule_names.running_rule()) and start.exchanges_weights(_rule())


class ShardedSteps(Steps):
    """Synchronizes `shards` across hosts during training. All ranks must create it together."""

    def __init__(self, shards: Sequence[Shard], loads: int) -> None:
        grid = hosts.grid()
        hosts.before_collective("the start of the rule")
        # If all groups of peers measured at once, each would see only a part of the link.
        grid.peers.link_rate = find_link_rate(grid.everyone)
        peers = grid.peers.split(0)
        model = ShardedModel(shards)
        if uses_route(_rule()) and any(accelerator.is_gpu(p.device) for p in model.parameters()):
            # After a backward pass, torch's cache may hold the memory that NCCL needs to start.
            accelerator.free_cached_memory()
        session = start.session_for(model, "fully_shard", _rule(), peers=peers)
        super().__init__(session)
        self.shards = shards
        self._places = Places(shards)
        self.forwarded: set[weakref.ref[nn.Module]] = set()
        """The models whose parameters FSDP may keep gathered for a backward pass."""
        self._has_read = False
        """Whether the session has seen the weights with which the running pass began."""
        self._loads = loads
        self._link = session.driver.share_link(grid.host)
        session.engine.speed_watch = None  # It would suggest --shares, which FSDP rejects.
        # Only the peers of worker 0 record events, but all workers must end in the same way.
        can_leave = grid.host.allgather_object(session.attachment.can_leave_alone, "the start")
        session.attachment.needs_all = not all(can_leave)
        optimizers.reducers[self] = None
        for optimizer in list(optimizers.created):
            self.optimizers.offer(optimizer)
        self._selects = False
        self._drift: ShardDrift | None = None
        self._drift_report = DriftReport()
        self._first_bytes: int | None = None
        """The byte count before the first step; None once that step's traffic is announced."""
        if session.averaging is not None:
            self._prepare_means(session.averaging)

    def _prepare_means(self, averaging: Averaging) -> None:
        session = self.session
        exchange = session.rule.exchange
        new = NewGradients(self.shards, session.replica.gradients, exchange)
        self._selects = bsp.select(session.rule, new)
        if averaging.drift is not None:
            self._drift = averaging.drift = ShardDrift(averaging.drift)
        # A step may have several passes, so its bytes are known only when it ends.
        exchange.announcement = {}
        self._first_bytes = session.recorder.wire_bytes

    @property
    def steps(self) -> Steps | None:
        """This step tracker, or None after the rule has stopped. Mirrors `Reducer.steps`."""
        return None if self.session.is_closed else self

    def follow_shards(self) -> None:
        """Update the views of the shards if their storage has moved."""
        if self._places.have_changed():
            for shard in self.shards:
                shard.current_view()

    def after_loads(self, loads: int) -> None:
        """Notify the rule if the workers have loaded new weights since the last call.

        All ranks must call this.
        """
        replaced = self.session.replaced
        # Inside a closure, the optimizer step has already checked for replaced weights.
        if loads != self._loads and replaced is not None and not self.session.is_updating:
            self.follow_shards()
            hosts.before_collective("the first pass after a load")
            replaced.after_common_load()
        self._loads = loads

    def before_forward(self, inputs: Any) -> None:
        self._has_read = False
        super().before_forward(inputs)

    def before_backward(self) -> None:
        """Start reading the weights before the backward pass queues its GPU work.

        The optimizer step waits for this read, and would otherwise wait for the whole pass.
        """
        self.forwarded.clear()
        if self.evaluations is not None:
            self.evaluations.pending.clear()
        if self._has_read:
            return
        self._has_read = True
        self.follow_shards()
        if self.session.weights is not None:
            self.session.weights.before_backward()

    def note_pass(self) -> None:
        """Record that a backward pass has reduced gradients within the host."""
        self.before_backward()  # We may not have seen it begin, as before the session started.
        self._has_read = False
        self.expect_backward()
        self.on_pass()

    def average(self) -> None:
        """Average the gradients across hosts if the rule requires it. All ranks must call this."""
        backward = self.session.backward
        if backward is None:
            return
        if self._selects:
            backward.average_by_hand(in_step=False)
        elif any(shard.is_new for shard in self.shards):
            self._average_all(backward)
        for shard in self.shards:
            shard.add_earlier()
            shard.has_mean |= shard.is_new and self._selects
            shard.is_new = False
            assert shard.view is not None
            shard.view.grad = None
        if self._drift is not None:
            self._drift_report.after_pass(has_mended=self._drift.has_mended)
        if not self.session.optimizers:
            self._announce_bytes()

    def _announce_bytes(self) -> None:
        if self._first_bytes is not None:
            exchange = self.session.rule.exchange
            exchange.traffic = 0, self.session.recorder.wire_bytes - self._first_bytes
            exchange.announcement = self._first_bytes = None

    def _average_all(self, backward: Backward) -> None:
        for shard in self.shards:
            shard.add_earlier()
        trained = self.session.replica.trained
        gradients = [views.gradient_of(view) for view in trained]
        for view, gradient in zip(trained, gradients, strict=True):
            if gradient is not None:
                view.grad = gradient.to(view.dtype)
            elif views.optimized(view).grad is not None:
                view.grad = torch.zeros_like(view)  # The shard is empty.
        backward.average_by_hand(in_step=False)
        for view, gradient in zip(trained, gradients, strict=True):
            mean = view.grad
            if mean is None:
                continue
            if gradient is not None:
                gradient.copy_(mean)
            elif views.optimized(view).grad is None:
                stop_for_uneven_gradient(next(shard for shard in self.shards if shard.view is view))

    def after_backward(self) -> None:
        if self._link is not None and self.has_new_pass:
            self._link.end_pass(super().after_backward)
        else:
            super().after_backward()

    def trained_ids(self) -> set[int]:
        return {id(shard.parameter()) for shard in self.shards}

    def can_average(self) -> bool:
        self.follow_shards()
        # FSDP would go on using the gathered copy, which the averaging does not change.
        is_in_use = not self.forwarded and any(is_gathered(shard.holder) for shard in self.shards)
        return not is_in_use and super().can_average()

    @contextmanager
    def averaging(self) -> Iterator[Replica]:
        # No backward pass will follow. Resharding on only some ranks would make FSDP hang.
        while self.forwarded:
            model = self.forwarded.pop()()
            for module in () if model is None else model.modules():
                if isinstance(module, FSDPModule):
                    module.reshard()
        with super().averaging() as replica:
            yield replica

    def ignores(self, step: Step) -> bool:
        # Only bsp allows a step within backward, and has averaged its gradient by then.
        return internals.is_in_backward() or is_creating_state(step.optimizer)

    def before_step(self, step: Step) -> None:
        self.follow_shards()
        super().before_step(step)

    def before_rule(self, step: Step) -> None:
        super().before_rule(step)
        self._announce_bytes()

    def after_step(self, step: Step) -> None:
        super().after_step(step)
        step.all_samples *= hosts.grid().host.size
        if step.runs_rule and self._selects:
            for shard in self.shards:
                shard.has_mean = False

    def after_rule(self) -> None:
        super().after_rule()
        if self._progress is not None and self._slots is None and self.number >= 0:
            # A host that skipped this step is waiting for our step count, so send it explicitly.
            self._progress.tell_steps()
