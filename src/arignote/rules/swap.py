"""Swap: workers train independently, and random pairs periodically swap their weights.

After every H-th step of all workers, with p workers:

    x_a, x_b  <-  x_b, x_a          for all pairs (a, b) of one random perfect matching

    x_i  a worker's weights, and their batch-norm statistics      replica.parameters, buffers
    H    steps between rounds                                     options.period

Nothing is averaged: a round only moves each set of weights to another worker. The rule is meant for
GANs whose model exposes only its critic as `params`. The critics then move between generators, so
no generator can exploit the blind spots of a single critic.

Generative Adversarial Parallelization: Im, Ma, Kim, Taylor, arXiv 1612.04021; `swap` in Theano-MPI,
by the same group. As in that work, optimizer states stay with the worker. The differences are:

- each worker derives the matching locally from the seed and the round number;
- the number of workers may be odd, in which case a random worker keeps its weights in each round;
- all workers start from worker 0's weights, as with every rule, and diverge from the first step;
- batch-norm statistics are swapped together with the weights.

Each worker validates its own weights, and the reported metrics are averaged over the workers. A
checkpoint stores worker 0's weights as the global model, and also every worker's weights. A run
that resumes with a different number of workers starts all of them from worker 0's weights.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from arignote.config.spec import Period
from arignote.rules.periodic import Periodic, PeriodicOptions

if TYPE_CHECKING:
    import torch

    from arignote.replica.base import Replica


class SwapOptions(PeriodicOptions):
    """Options of the `swap` rule, in which random pairs of workers swap their weights."""

    period: Period = 50
    """The number of local steps between the rounds in which workers swap weights."""


class Swap(Periodic):
    """Periodically swaps the weights between random pairs of workers."""

    options_type = SwapOptions
    averages = False
    _follows_script = False  # Its workers are meant to have different weights.

    def exchanged(self, replica: Replica) -> tuple[torch.Tensor, ...]:
        """Return the weights, because this rule never exchanges gradients."""
        return replica.parameters

    def round(self, replica: Replica, weight: float | None) -> None:
        partner = self.random_partner()
        for vector in (*replica.parameters, *replica.buffers):
            vector.copy_(self.sendrecv(vector, partner))

    @contextmanager
    def consensus(self, replica: Replica) -> Iterator[None]:
        """Keep each worker's own weights for validation, since averaging GAN critics is useless."""
        yield
