"""Give the engine and training sessions access to the private hooks of a synchronization rule.

Every public member of `Rule` is a permanent API. The hooks that only the built-in rules need are
therefore private, and code outside `rules/` reaches them only through this module.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from arignote.config.rule_spec import RuleSpec
from arignote.rules.base import Rule
from arignote.rules.bsp import BSP
from arignote.rules.periodic import Periodic
from arignote.rules.replaced import Values
from arignote.rules.slots import Slots
from arignote.rules.two_level import TwoLevel

if TYPE_CHECKING:
    from arignote.comm.base import Communicator
    from arignote.replica.base import Replica
    from arignote.rules.trickle import Trickle
    from arignote.rules.trickle.averaging import Sum
    from arignote.rules.trickle.shared_link import SharedLink
    from arignote.rules.trickle.transport import Transport


def uses_route(spec: RuleSpec) -> bool:
    """Return whether the cross-host rule sends weights or gradients through its `Exchange`."""
    return bool(getattr(spec.options, "outer", spec).type._uses_route)


class Driver:
    """A stateless wrapper that exposes a rule's private hooks, which `Lifecycle` documents."""

    def __init__(self, rule: Rule) -> None:
        self._rule = rule
        self.edits_in_place = rule._edits_in_place
        self.follows_script = rule._follows_script
        self.restarts_alone = rule._restarts_alone

    @property
    def _across_hosts(self) -> Rule:
        return self._rule.outer if isinstance(self._rule, TwoLevel) else self._rule

    @property
    def looks_before_update(self) -> bool:
        """Whether the rule's `step` may access the weights before the optimizer updates them."""
        return self._rule._looks_before_update

    @property
    def distorts_edits(self) -> bool:
        """Whether the rule would repeat or undo a script's weight edit unless notified of it."""
        return self._across_hosts._distorts_edits

    @property
    def has_rounds_of_all(self) -> bool:
        """Whether all workers wait for each other in each step, or after each period."""
        return isinstance(self._rule, BSP) or isinstance(self._across_hosts, Periodic)

    @property
    def has_ended_period(self) -> bool:
        """Whether the last step ended with a periodic synchronization of all workers."""
        rule = self._across_hosts
        return isinstance(rule, Periodic) and rule._step_of_last_round == rule.steps

    @property
    def batch_sizes(self) -> list[float]:
        """The size of a full batch on each worker when `--shares` splits batches unevenly."""
        return list(self._rule._batch_sizes)

    def weigh_by(self, batch_sizes: Sequence[float]) -> None:
        """Weight each worker in the rule's averages in proportion to its batch size."""
        self._rule._batch_sizes[:] = batch_sizes

    def continue_at(self, steps: int) -> None:
        """Set the rule's step counter, for example when taking over from another rule."""
        self._rule.steps = steps

    def before_optimizers(self, replica: Replica) -> None:
        """Notify the rule that the first optimizer of a training step is about to run."""
        self._rule._before_optimizers(replica)

    @property
    def replaced(self) -> Values:
        """The weights that this worker's script has replaced and that are not yet synchronized."""
        return dict(self._rule._replaced_weights)

    def note_replaced(self, replica: Replica, starts: Values) -> None:
        """Notify the rule that the script has replaced some weights with the values in `starts`."""
        if starts and self.restarts_alone:
            self._rule._restart_from(replica, starts)
        else:
            self._rule._replaced_weights.update(starts)

    def forget_replaced(self) -> None:
        """Discard the recorded weight replacements, because a checkpoint has overwritten them."""
        self._rule._replaced_weights.clear()

    def note_edit(self, size: float) -> None:
        """Record the size of the largest change that the script recently made to the weights."""
        self._rule._replaced_weights.edit_size = size

    @property
    def agrees_before_step(self) -> bool:
        """Whether the workers must check for replaced weights together before the next step."""
        rule = self._rule
        if rule.options.asynchronous or self.restarts_alone or rule._slots:
            return False
        # Always check before the first step, so that no worker spends a whole period training
        # weights that will be overwritten.
        return rule.steps == 0 or not rule._agrees_in_rounds

    def any_has_replaced(self) -> bool:
        """Return whether any worker has replaced weights. All ranks must call this."""
        return self._rule._any_has_replaced()

    def agree(self, replica: Replica, starts: Values | None = None) -> bool:
        """Synchronize the weights that the script replaced. All ranks must call this.

        Returns whether any worker had replaced weights.
        """
        self._rule._replaced_weights.update(starts or {})
        return self._across_hosts._agree_on_replaced(replica)

    def use_slots(self) -> Slots | None:
        """Let workers skip optimizer steps if the rule supports it; see `slots.py`."""
        return self._rule._use_slots()

    def share_link(self, host: Communicator) -> SharedLink | None:
        """Coordinate sending with the other model shards on `host`, if the rule supports it."""
        return self._rule._share_link(host)

    @property
    def wants_meeting(self) -> bool:
        """Whether the rule needs to run collectives on all workers before its next round."""
        return self._rule._wants_meeting

    def meet(self, replica: Replica) -> bool:
        """Run the rule's pending collectives, and return whether they may have changed weights."""
        return self._across_hosts._meet(replica)

    @property
    def transport(self) -> Transport:
        """The connections between the senders. The rule across hosts must be `trickle`."""
        return cast("Trickle", self._across_hosts)._transport

    def average(self, replica: Replica, sum_: Sum, what: str) -> None:
        """Continue `trickle` from the mean of the workers' weights; see `trickle/averaging.py`."""
        cast("Trickle", self._across_hosts)._average(replica, sum_, what)

    def reload_average(self, replica: Replica) -> None:
        """Give this worker the result of `average` again, before the rule's next step."""
        cast("Trickle", self._across_hosts)._reload_average(replica)

    def free(self) -> None:
        """Free a finished rule's state, since the script may keep a reference to the rule."""
        for name in vars(self._rule).keys() - {"options", "recorder", "steps"}:
            delattr(self._rule, name)
