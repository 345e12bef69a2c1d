"""An example of a custom rule: each worker periodically averages its weights with a random peer.

    x_i <- (x_i + x_j) / 2        x_i: replica.parameters

    arignote train digits-cnn -n 4 --rule examples/pair_mean.py:PairMean:period=4

docs/extending.md explains this file line by line.
"""

from __future__ import annotations

from arignote.replica.base import Replica
from arignote.rules.periodic import Periodic


class PairMean(Periodic):
    """Means of random pairs, every period."""

    averages = False  # this rule never calls self.average

    def round(self, replica: Replica, weight: float | None) -> None:
        """Take the mean with this round's partner."""
        partner = self.random_partner()
        for vector in replica.parameters:
            vector.add_(self.sendrecv(vector, partner)).div_(2)
