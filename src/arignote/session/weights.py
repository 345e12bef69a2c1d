"""What a rule that exchanges weights needs around the optimizer's update.

The rule changes the module's weights, but it is not the only one to do so. The script may replace
them (`replaced.py`). The optimizer may overwrite them from master weights, which must then follow
the exchange (`masters.py`), or from something else, which is reported (`overwrites.py`).
"""

from __future__ import annotations

from collections.abc import Callable

from torch.optim import Optimizer

from arignote.base.log import logger
from arignote.replica.module_replica import ModuleReplica
from arignote.rules.base import Rule
from arignote.session.masters import MasterWeights
from arignote.session.overwrites import OverwriteCheck
from arignote.session.replaced import ReplacedWeights


class LocalWeights:
    """Follows this worker's own weights through the steps of a script.

    Attributes:
        replaced: None if the rule need not know of weights that the script replaces.
    """

    def __init__(self, replica: ModuleReplica, rule: Rule) -> None:
        self._replica = replica
        self._is_first_worker = rule.comm.rank == 0
        self.replaced = None
        if rule._follows_script:
            self.replaced = ReplacedWeights(replica, rule)
        self.masters = MasterWeights(replica.trained)
        self._overwrites = None
        if rule.comm.size > 1:
            self._overwrites = OverwriteCheck(replica.module, replica.trained, self.masters)

    def before_backward(self) -> None:
        """A backward pass begins."""
        if self.replaced is not None:
            self.replaced.before_backward()

    def before_update(self, optimizer: Optimizer | None, *, runs_rule: bool) -> None:
        """A step begins; it may be collective if it `runs_rule`.

        Args:
            optimizer: None if the script has skipped the step, or if we do not follow it yet.
        """
        if optimizer is not None:
            self.masters.before_update(optimizer)
        if self.replaced is not None and self.replaced.before_step(runs_rule=runs_rule):
            self.masters.follow_weights()
        if optimizer is not None and self._overwrites is not None:
            self._overwrites.before_update()

    def from_current_weights(self, update: Callable[[], None]) -> Callable[[], None]:
        """Return `update` for a rule that may change the weights before it."""

        def follow_and_update() -> None:
            self.masters.follow_weights()
            update()

        return follow_and_update

    def after_update(self, optimizer: Optimizer, *, runs_rule: bool) -> None:
        """The optimizer has changed the weights, or their masters."""
        self.masters.after_update(optimizer)
        if runs_rule and self._overwrites is not None:
            warning = self._overwrites.after_update(self._replica.optimizers)
            if warning and self._is_first_worker:
                logger.warning(warning)

    def after_step(self, *, ran_rule: bool) -> None:
        """A step has ended, and with `ran_rule` its exchange too."""
        if ran_rule:
            self.masters.follow_weights()
            if self._overwrites is not None:
                self._overwrites.after_exchange()
        if self.replaced is not None:
            self.replaced.after_step(ran_rule=ran_rule)
