"""A session among peers, and the backward passes and steps of its shards."""

from __future__ import annotations

import functools
import os
from collections.abc import Sequence

import torch

from arignote.base import internals
from arignote.base.control import RULE_VARIABLE
from arignote.base.internals.fsdp import is_creating_state
from arignote.comm.link_rate import find_link_rate
from arignote.config.rule_spec import RuleSpec
from arignote.ddp import optimizers, start
from arignote.ddp.refusals import stop
from arignote.ddp.steps import Steps
from arignote.fsdp import hosts
from arignote.fsdp.shards import Shard, ShardedModel
from arignote.replica import views
from arignote.session.optimizer_steps import Step


def _rule() -> RuleSpec:
    return _between_hosts(os.environ.get(RULE_VARIABLE) or "bsp")


@functools.cache
def _between_hosts(text: str) -> RuleSpec:
    rule = RuleSpec(text)
    if rule.name == "bsp" and "factors" not in text:
        # No layer multiplies by a shard, so there are no sufficient factors to look for.
        return RuleSpec(f"{text}{',' if ':' in text else ':'}factors=off")
    # FSDP itself is the rule within a host.
    return getattr(rule.options, "outer", rule)


def hosts_differ() -> bool:
    """Return whether each host steps with its own gradient."""
    return start.exchanges_weights(_rule())


class ShardedSteps(Steps):
    """Starts a session for `shards`; all workers must build it together."""

    def __init__(self, shards: Sequence[Shard], loads: int) -> None:
        grid = hosts.grid()
        hosts.before_collective("the start of the rule")
        # If all groups of peers measured at once, each would see only a part of the link.
        grid.peers.link_rate = find_link_rate(grid.everyone)
        peers = grid.peers.split(0)
        session = start.session_for(ShardedModel(shards), "fully_shard", _rule(), peers=peers)
        super().__init__(session)
        self.shards = shards
        self._loads = loads
        self._link = session.driver.share_link(grid.host)
        session.engine.speed_watch = None  # It would advise shares.
        # Only the peers of worker 0 record events, but all workers must end in the same way.
        can_leave = grid.host.allgather_object(session.attachment.can_leave_alone, "the start")
        session.attachment.needs_all = not all(can_leave)
        optimizers.reducers[self] = None
        for optimizer in list(optimizers.created):
            self.optimizers.offer(optimizer)

    @property
    def steps(self) -> Steps | None:
        """See `ddp.reducer.Reducer.steps`."""
        return None if self.session.is_closed else self

    def follow_shards(self) -> None:
        """Let the session see the memory that the shards have now."""
        for shard in self.shards:
            shard.current_view()

    def after_loads(self, loads: int) -> None:
        """All workers have loaded together so many times; collective if that number has grown."""
        replaced = self.session.replaced
        # Within a closure, the step has judged the weights already.
        if loads != self._loads and replaced is not None and not self.session.is_updating:
            self.follow_shards()
            hosts.before_collective("the first pass after a load")
            replaced.after_common_load()
        self._loads = loads

    def note_pass(self) -> None:
        """A backward pass has reduced gradients within the host."""
        self.follow_shards()
        self.expect_backward()
        self.session.begin_pass()

    def average(self) -> None:
        """Replace the gradients by their means over the peers, if the rule does so; collective."""
        if self.session.backward is None:
            return
        trained = self.session.replica.trained
        gradients = [views.gradient_of(view) for view in trained]
        for view, gradient in zip(trained, gradients, strict=True):
            if gradient is not None:
                view.grad = gradient.to(view.dtype)
            elif views.optimized(view).grad is not None:
                view.grad = torch.zeros_like(view)  # The shard is empty.
        self.session.backward.average_by_hand(in_step=False)
        for view, gradient in zip(trained, gradients, strict=True):
            mean = view.grad
            view.grad = None
            if mean is None:
                continue
            if gradient is not None:
                gradient.copy_(mean)
            elif views.optimized(view).grad is None:
                name = next(shard.name for shard in self.shards if shard.view is view)
                stop(f"{name} has a gradient on only some hosts: use the same layers on all")

    def after_backward(self) -> None:
        if self._link is not None and self.has_new_pass:
            self._link.end_pass(super().after_backward)
        else:
            super().after_backward()

    def ignores(self, step: Step) -> bool:
        # Only bsp allows a step within backward, and has averaged its gradient by then.
        return internals.is_in_backward() or is_creating_state(step.optimizer)

    def before_step(self, step: Step) -> None:
        self.follow_shards()
        super().before_step(step)

    def after_step(self, step: Step) -> None:
        super().after_step(step)
        step.all_samples *= hosts.grid().host.size

    def after_rule(self) -> None:
        super().after_rule()
        if self._progress is not None and self._slots is None and self.number >= 0:
            # A host that has skipped this step waits to hear of it, and FSDP's waits tell nothing.
            self._progress.tell_steps()
