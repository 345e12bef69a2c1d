"""Notice a loop that updates an attached module in a way that none of our hooks sees.

Examples are gradients from `torch.autograd.grad` with an update written by hand, and an optimizer
that was built after `attach`. The workers would each train a model of their own.
"""

from __future__ import annotations

import torch

from arignote.base.errors import UserError
from arignote.session.batches import Loop
from arignote.session.record import verdict
from arignote.session.session import Session

# No measurement set these two. `updates_that_no_hook_sees` in tests/support/worker_checks/habits.py
# must be noticed with them.
_WATCHED_BATCHES = 64
"""So many batches at the beginning of each loop are watched."""
_LOADS = 1
"""A single change may be a checkpoint that the script has loaded."""


class UnseenUpdates:
    """Watches the weights between the batches of sharded loaders."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._progress = -1.0

    def before_batch(self, loop: Loop) -> None:
        """Call this before the script takes a batch that all workers have; it may be collective.

        Raises:
            UserError: the weights change without an exchange.
        """
        session = self._session
        record = session.record
        averaging = None if session.rule.exchanges_weights else session.averaging
        if averaging is None:
            progress = record.steps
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
            record.checksums.clear()
            return
        checksum = session.checksum()
        record.checksums.add(checksum)
        if verdict(record, _LOADS) != "unseen updates":
            return
        record.checksums = {checksum}
        if averaging is None:
            raise UserError(
                "the weights are changing, but no attached optimizer is taking steps, so the "
                "workers never synchronize. Call arignote.attach again with the optimizer that you "
                "are now using."
            )
        if averaging.drift is not None:
            averaging.drift.compare_now(
                session.replica.trained,
                averaging.comm,
                "the gradients of the latest updates were not averaged by backward(), so call "
                "replica.average_gradients() after you set .grad manually",
            )
