"""Swap: workers train independently, and random pairs periodically swap their weights.

After every H-th step of all workers, of the p vectors x_0 ... x_{p-1}:

    x_a, x_b  <-  x_b, x_a          for all pairs (a, b) of one random perfect matching

    x_i  a worker's weights, and their batch-norm statistics      replica.parameters, buffers
    H    steps between rounds                                     options.period

Nothing is averaged: after a round all vectors still exist, each on another worker. The rule is made
for GANs whose model shows only its critic as `params`: critics then move between generators, and
no generator can settle on what a single critic overlooks.

Generative Adversarial Parallelization: Im, Ma, Kim, Taylor, arXiv 1612.04021; `swap` in Theano-MPI,
by the same group. As there, optimizer states stay with the worker. Differences:

- every worker draws the matching by itself, from the seed and the number of the round;
- any number of workers: one of an odd number, drawn at random, keeps its weights in a round;
- all start from worker 0's weights, as in every rule here, and differ from the first step on;
- batch-norm statistics are sent with the weights on which they were measured.

Each worker validates its own weights, and the reported figures are means over the workers. The
global model of a checkpoint is worker 0's. Each worker's own weights are saved beside it, for a run
that resumes with as many workers; with more or fewer, all start from worker 0's.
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
