"""Run the checks that a weight-exchanging rule needs around each optimizer update.

The rule is not the only code that changes the weights. The script may replace them (`replaced.py`).
The optimizer may overwrite them from master weights, which must then be updated after each exchange
(`masters.py`), or from another source, which triggers a warning (`overwrites.py`). Weight decay
that cancels other workers' updates also triggers a warning (`coupled_decay.py`).

These checks sample the weights through `replica/probe.py`, at these moments of a step:

                     replaced     masters          overwrites   coupled_decay
    before_backward  reads
    before_update    judges       verifies         reads        reads
    after_update                  verifies         reads        reads
    after_step       reads        follows          reads

The search for masters and `overwrites` need more elements, so they follow `schedule.py`. A sample
is evaluated one step later to avoid a GPU synchronization.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch.optim import Optimizer

from arignote.base.log import session_logger
from arignote.replica.module_replica import ModuleReplica
from arignote.rules.base import Rule
from arignote.rules.driver import Driver
from arignote.session.coupled_decay import DecayCheck
from arignote.session.masters import MasterWeights
from arignote.session.overwrites import OverwriteCheck
from arignote.session.replaced import ReplacedWeights


class LocalWeights:
    """Tracks changes to this worker's weights by the script, the optimizer and the rule.

    Attributes:
        replaced: the detector for weights that the script replaces; None if the rule needs none.
    """

    def __init__(self, replica: ModuleReplica, rule: Rule) -> None:
        self._replica = replica
        self._driver = Driver(rule)
        self._is_first_worker = rule.comm.rank == 0
        self.replaced = None
        if self._driver.follows_script:
            self.replaced = ReplacedWeights(replica, rule)
        self.masters = MasterWeights(replica.trained)
        self._overwrites = OverwriteCheck(replica.module, replica.trained, self.masters)
        self._decay = DecayCheck(replica, rule.comm)
        self._has_peers = rule.comm.size > 1
        self._has_averaged = False
        """Whether the rule has averaged the weights since the last update."""
        self._is_step_complete = False

    def only_follows(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` only post-processes a finished step, like an EMA update."""
        return self._is_step_complete and self._replica.is_follower(optimizer)

    def before_backward(self) -> None:
        """Record the start of a backward pass."""
        self._is_step_complete = False
        if self.replaced is not None:
            self.replaced.before_backward()

    def meet(self) -> None:
        """Run the rule's pending collectives before an update; see `rules/slots.py`."""
        assert self.replaced is not None
        if self.replaced.meet():
            self.masters.follow_weights()

    def can_average(self) -> bool:
        """Return whether the module holds the weights that the last complete step has left."""
        assert self.replaced is not None
        return not (self.replaced.is_in_step or self.replaced.has_loaded())

    @contextmanager
    def averaging(self) -> Iterator[None]:
        """Mark a block in which the rule averages the weights between two steps."""
        assert self.replaced is not None
        self._replica.collect_parameters()
        with self.replaced.averaging():
            yield
            self._replica.publish_parameters()
        self.masters.follow_weights()
        self._has_averaged = True  # Steps that the block has made up for would reset this.

    def reload_average(self) -> bool:
        """Load the average if the script has restored an earlier backup; return whether it had."""
        if not (self._has_averaged and self.replaced and self.replaced.has_undone_averaging()):
            return False
        with self.averaging():
            self._driver.reload_average(self._replica)
        return True

    def before_update(self, optimizer: Optimizer | None, *, runs_rule: bool) -> None:
        """Run the checks before an optimizer update. With `runs_rule`, this may be collective.

        Args:
            optimizer: None if the script has skipped the step, or the optimizer is not tracked yet.
        """
        if self._has_averaged:
            self.reload_average()
            self._has_averaged = False
        if optimizer is not None:
            self.masters.before_update(optimizer)
        if self.replaced is not None and self.replaced.before_step(runs_rule=runs_rule):
            self.masters.follow_weights()
        if optimizer is not None and self._has_peers:
            self._overwrites.before_update()
            self._decay.before_update(optimizer)

    def from_current_weights(self, update: Callable[[], None]) -> Callable[[], None]:
        """Wrap `update` so that it first applies the rule's changes to the master weights."""

        def follow_and_update() -> None:
            self.masters.follow_weights()
            update()

        return follow_and_update

    def after_update(self, optimizer: Optimizer, *, runs_rule: bool) -> None:
        """Run the checks that follow an optimizer update, and log their warnings."""
        self.masters.after_update(optimizer)
        if warning := self._decay.after_update(optimizer):
            self._warn(warning)
        optimizers = self._replica.optimizers
        if runs_rule and self._has_peers and (warning := self._overwrites.after_update(optimizers)):
            self._warn(warning)

    def after_step(self, *, ran_rule: bool) -> None:
        """Sample the weights after a step and, if the rule ran, update the master weights."""
        self._is_step_complete = ran_rule
        if ran_rule:
            self.masters.follow_weights()
            self._overwrites.after_exchange()
        if self.replaced is not None:
            self.replaced.after_step(ran_rule=ran_rule)

    def at_end(self) -> None:
        """Check the last weight samples for overwritten updates when training ends."""
        if warning := self._overwrites.at_end(self._replica.optimizers):
            self._warn(warning)

    def _warn(self, line: str) -> None:
        if self._is_first_worker:
            session_logger.warning(line)
