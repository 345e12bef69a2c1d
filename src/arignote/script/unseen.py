"""Notice a loop that updates an attached module in a way that none of our hooks sees.

Examples are gradients from `torch.autograd.grad` with an update written by hand, and an optimizer
that was built after `attach`. The workers would each train a model of their own.
"""

from __future__ import annotations

import torch

from arignote.base.errors import UserError
from arignote.replica.base import checksum_of
from arignote.replica.module_replica import ModuleReplica
from arignote.rules.base import Rule
from arignote.session.averaging import Averaging
from arignote.session.batches import Loop

_WATCHED_BATCHES = 64
"""So many batches at the beginning of each loop are watched."""
_CHANGES = 2
"""A single change may be a checkpoint that the script has loaded."""


class UnseenUpdates:
    """Watches the weights between the batches of sharded loaders.

    Args:
        averaging: None if this worker's gradients are not exchanged.
    """

    def __init__(self, replica: ModuleReplica, rule: Rule, averaging: Averaging | None) -> None:
        self._replica = replica
        self._rule = rule
        self._averaging = averaging
        self._progress = -1
        self._checksum: int | None = None
        self._changes = 0

    def before_batch(self, loop: Loop, steps: int) -> None:
        """Call this before the script takes a batch that all workers have; it may be collective.

        Args:
            steps: those of all attached optimizers so far.

        Raises:
            UserError: the weights change without an exchange.
        """
        averaging = None if self._rule.exchanges_weights else self._averaging
        if averaging is None:
            progress = steps
            # Between two epochs, a script may load a checkpoint, which is no unseen update.
            first = 1
        else:
            progress = averaging.exchanges
            # Short epochs only show an update across their ends. A checkpoint that is loaded there
            # does no harm, because the comparison of bsp tells it apart from drift.
            first = 0
        is_watched = first <= loop.taken < _WATCHED_BATCHES and torch.is_grad_enabled()
        if progress != self._progress or not is_watched:
            self._progress = progress
            self._checksum = None
            self._changes = 0
            return
        before = self._checksum
        # A few elements from all over each parameter are enough to see an update.
        flat = (parameter.detach().flatten() for parameter in self._replica.trained)
        self._checksum = checksum_of(values[:: len(values) // 64 + 1] for values in flat)
        if before is not None and before != self._checksum:
            self._changes += 1
        if self._changes < _CHANGES:
            return
        self._changes = 0
        if averaging is None:
            raise UserError(
                "the weights change, but no attached optimizer makes a step, so the workers never "
                "exchange them: call arignote.attach again with the optimizer that you use now"
            )
        if averaging.drift is not None:
            averaging.drift.compare_now(
                self._replica.trained,
                averaging.comm,
                "no backward() has averaged the gradients of the last updates, so call "
                "replica.average_gradients() after you have set .grad",
            )
