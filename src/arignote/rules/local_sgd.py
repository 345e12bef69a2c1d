"""Local SGD: each worker trains independently for several steps, then all average their weights.

After step t of all workers, if a round is due:

    x_i <- sum_j n_j x_j / sum_j n_j

    due  local-sgd: every H-th step                      options.period
         post-local: every step while eta > d max(eta),  replica.learning_rate, options.drop
         from then on every H-th step
    x_i  a worker's weights                              replica.parameters
    n_i  its samples since the last round

`local-sgd`: Stich, arXiv 1805.09767. Optimizer states such as momentum stay local. With H = 1, this
is `bsp:scheme=weights`. Unlike in the paper, workers are weighted by their sample counts.

`post-local`: Lin, Stich, Patel, Jaggi, arXiv 1808.07217: workers synchronize in every step
while the learning rate is high. The rule detects the drop automatically, and keeps the period even
if the rate rises again. The first worker whose rate drops decides for all.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from arignote.base.errors import UserError
from arignote.rules.base import StepInput
from arignote.rules.periodic import Periodic, PeriodicOptions

if TYPE_CHECKING:
    from arignote.replica.base import Replica


class LocalSGD(Periodic):
    """Averages the weights of all workers every `period` steps."""

    def round(self, replica: Replica, weight: float | None) -> None:
        self.average(replica.parameters, weight)


class PostLocalOptions(PeriodicOptions):
    """Options of the `post-local` rule, which starts local SGD after the learning rate drops."""

    drop: Annotated[float, Field(gt=0, lt=1)] = 0.5
    """The workers switch to local steps once the learning rate has dropped to this fraction of its
    peak value."""

    @property
    def steps_apart(self) -> float:
        """The number of steps between exchanges, which is 1 until the learning rate drops."""
        return 1.0


class PostLocal(LocalSGD):
    """Averages the weights in every step until the learning rate drops, then periodically."""

    options_type = PostLocalOptions
    options: PostLocalOptions

    _highest = 0.0
    """The highest learning rate so far."""
    _dropped = False

    def is_due(self, replica: Replica) -> bool:
        """Return True in every step until the learning rate has dropped, and then once a period.

        Raises:
            UserError: the model does not expose its learning rate.
        """
        rate = replica.learning_rate
        if math.isnan(rate):
            raise UserError(
                "post-local switches to local steps when the learning rate drops, but this model "
                "does not expose its learning rate. Pass --rule "
                f"local-sgd:period={self.options.period} instead."
            )
        self._highest = max(self._highest, rate)
        if not self._dropped:
            # A worker whose GradScaler has skipped steps may be behind in its schedule. Until the
            # drop, all workers meet in every step anyway.
            is_low = rate <= self.options.drop * self._highest
            flags = self._send_signals(StepInput(samples=0, checks=[is_low]))
            self._dropped = flags.wait(f"step {self.steps}").checks[0] > 0
        return not self._dropped or self.steps % self.options.period == 0

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "highest": self._highest, "dropped": self._dropped}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._highest = float(state["highest"])
        self._dropped = bool(state["dropped"])

    def merge_state_dicts(self, states: Sequence[dict[str, Any]]) -> None:
        """Restore the state when resuming with a different number of workers.

        The peak learning rate is not restored, because it may scale with the number of workers.
        Resuming with fewer workers would otherwise look like a drop in the learning rate.
        """
        super().merge_state_dicts(states)
        self._dropped = bool(states[0]["dropped"])
