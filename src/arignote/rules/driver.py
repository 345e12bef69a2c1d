"""What the engine and the sessions ask of a rule, beyond its public members.

Every public member of `Rule` is promised to users forever. So the hooks that only our own rules
need are private, and this is the only way to them from outside `rules/`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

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
    from arignote.rules.trickle.shared_link import SharedLink


def uses_route(spec: RuleSpec) -> bool:
    """Return whether the rule between the hosts sends weights or gradients through its exchange."""
    return bool(getattr(spec.options, "outer", spec).type._uses_route)


class Driver:
    """A view of `rule` without a state of its own; `Lifecycle` explains the hooks behind it."""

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
        """Whether a step may use the weights before the optimizer updates them."""
        return self._rule._looks_before_update

    @property
    def distorts_edits(self) -> bool:
        """Whether it would repeat or undo a change by the script that it is not told of."""
        return self._across_hosts._distorts_edits

    @property
    def has_rounds_of_all(self) -> bool:
        """Whether all workers wait for each other in each step, or after each period."""
        return isinstance(self._rule, BSP) or isinstance(self._across_hosts, Periodic)

    @property
    def has_ended_period(self) -> bool:
        """Whether all workers have waited for each other in a round of the last step."""
        rule = self._across_hosts
        return isinstance(rule, Periodic) and rule._step_of_last_round == rule.steps

    @property
    def batch_sizes(self) -> list[float]:
        """With shares, each worker's samples in a full batch."""
        return list(self._rule._batch_sizes)

    def weigh_by(self, batch_sizes: Sequence[float]) -> None:
        """Let the workers' weights in a mean follow these sizes."""
        self._rule._batch_sizes[:] = batch_sizes

    def continue_at(self, steps: int) -> None:
        """Count on from the steps that another rule has made."""
        self._rule.steps = steps

    def before_optimizers(self, replica: Replica) -> None:
        """The first optimizer of a script's step is about to run."""
        self._rule._before_optimizers(replica)

    @property
    def replaced(self) -> Values:
        """The weights that this worker has replaced since the workers last agreed."""
        return dict(self._rule._replaced_weights)

    def note_replaced(self, replica: Replica, starts: Values) -> None:
        """This worker's script has set some tensors to `starts`."""
        if starts and self.restarts_alone:
            self._rule._restart_from(replica, starts)
        else:
            self._rule._replaced_weights.update(starts)

    def forget_replaced(self) -> None:
        """A checkpoint has overwritten what the script had replaced."""
        self._rule._replaced_weights.clear()

    def note_edit(self, size: float) -> None:
        """See `Replacements.edit_size`."""
        self._rule._replaced_weights.edit_size = size

    @property
    def agrees_before_step(self) -> bool:
        """Whether the workers must ask each other for replaced weights before the next step."""
        rule = self._rule
        if rule.options.asynchronous or self.restarts_alone or rule._slots:
            return False
        # Before the first step, no worker should spend a period on weights that it is to give up.
        return rule.steps == 0 or not rule._agrees_in_rounds

    def any_has_replaced(self) -> bool:
        """Return whether any worker has replaced weights; collective."""
        return self._rule._any_has_replaced()

    def agree(self, replica: Replica, starts: Values | None = None) -> bool:
        """Start anew from `starts` and all that is replaced; return if there is any; collective."""
        self._rule._replaced_weights.update(starts or {})
        return self._across_hosts._agree_on_replaced(replica)

    def use_slots(self) -> Slots | None:
        """Let the rule follow a DDP script's passes, if it can; see `slots.py`."""
        return self._rule._use_slots()

    def share_link(self, host: Communicator) -> SharedLink | None:
        """Let the rules of a host's shards choose together what they send, if they choose."""
        return self._rule._share_link(host)

    @property
    def wants_meeting(self) -> bool:
        """Whether it asks for a meeting when the next slot opens."""
        return self._rule._wants_meeting

    def meet(self, replica: Replica) -> bool:
        """Make a meeting's collectives, and return whether they may have changed the weights."""
        return self._across_hosts._meet(replica)

    def free(self) -> None:
        """Drop the vectors of a rule that has finished, since a script may keep its replica."""
        for name in vars(self._rule).keys() - {"options", "recorder", "steps"}:
            delattr(self._rule, name)
