"""Detect training loops that update the weights in a way that bypasses Arignote's hooks.

Examples are a manual update with gradients from `torch.autograd.grad`, and an optimizer that was
created after `attach`. Each worker would then train a separate model.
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
"""The number of batches that are checked at the start of each loop."""
_LOADS = 1
"""A single change may be a checkpoint that the script has loaded."""


class UnseenUpdates:
    """Detects weight changes between batches that were not synchronized across workers."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._progress = -1.0

    def before_batch(self, loop: Loop) -> None:
        """Check for unsynchronized weight updates. Call this before a batch that all ranks have.

        The check may run a collective.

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
