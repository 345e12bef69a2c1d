"""SlowMo: local SGD with an outer (slow) momentum step after each weight averaging.

After every H-th step of all workers:

    x' <- sum_j n_j x_j / sum_j n_j
    u  <- beta u + (x_old - x') / gamma
    x_i = x_old <- x_old - alpha gamma u

    x_i          a worker's weights                        replica.parameters
    H            steps between rounds                      options.period
    n_i          its samples since the last round
    alpha, beta  slow learning rate, slow momentum         options.alpha, options.beta
    gamma        learning rate of the previous step        replica.learning_rate; 1 if 0 or unknown

Wang, Tantia, Ballas, Rabbat, arXiv 1910.00643, applied to local SGD with an exact mean. Optimizer
states stay local across rounds (the paper's "maintain" strategy). Unlike in the paper, workers are
weighted by their sample counts, and the last line is computed as

    x <- x' + (1 - alpha) (x_old - x') - alpha gamma beta u_before

This form is equivalent, and bitwise identical to `local-sgd` if alpha = 1 and beta = 0. A constant
gamma cancels out, which gives BMUF (Chen and Huo 2016).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from arignote.config.spec import Fraction, Positive
from arignote.rules.periodic import Periodic, PeriodicOptions

if TYPE_CHECKING:
    import torch

    from arignote.replica.base import Replica


def slow_step_(
    weights: torch.Tensor,
    old: torch.Tensor,
    momentum: torch.Tensor,
    *,
    alpha: float,
    beta: float,
    rate: float,
) -> None:
    """Apply the slow momentum update to the averaged `weights`, and copy the result into `old`."""
    change = old.sub_(weights)
    # Zero terms are left out, because adding 0 would turn -0 into 0.
    if alpha != 1:
        weights.add_(change, alpha=1 - alpha)
    if beta:
        weights.add_(momentum, alpha=-alpha * rate * beta)
    momentum.mul_(beta).add_(change, alpha=1 / rate)
    old.copy_(weights)


class SlowMoOptions(PeriodicOptions):
    """Options of the `slowmo` rule (local SGD with slow momentum)."""

    alpha: Positive = 1.0
    """The learning rate of the outer update (the slow learning rate in the SlowMo paper)."""
    beta: Fraction = 0.7
    """The momentum of the outer update (the slow momentum in the SlowMo paper)."""


class SlowMo(Periodic):
    """Periodically averages the weights, and then applies an outer momentum step."""

    options_type = SlowMoOptions
    options: SlowMoOptions

    def start(self, replica: Replica) -> None:
        super().start(replica)
        self.adopt(replica)

    def adopt(self, replica: Replica) -> None:
        self._old = [vector.clone() for vector in replica.parameters]
        self._momentum = [vector.new_zeros(vector.shape) for vector in replica.parameters]

    def round(self, replica: Replica, weight: float | None) -> None:
        rate = replica.learning_rate
        if math.isnan(rate) or rate == 0:
            # The formula divides by the learning rate, and any constant one cancels out.
            rate = 1.0
        self.average(replica.parameters, weight)
        alpha = self.options.alpha
        beta = self.options.beta
        for vector, old, momentum in zip(
            replica.parameters, self._old, self._momentum, strict=True
        ):
            slow_step_(vector, old, momentum, alpha=alpha, beta=beta, rate=rate)

    def common_state(self) -> Sequence[torch.Tensor]:
        return [*self._old, *self._momentum]
