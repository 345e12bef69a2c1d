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

# These two values are not tuned. They must detect the case `updates_that_no_hook_sees` in
# tests/support/worker_checks/habits.py.
_WATCHED_BATCHES = 64
"""The number of batches that are checked at the start of each loop."""
_LOADS = 1
"""The number of weight changes to tolerate, since the script may have loaded a checkpoint."""


class UnseenUpdates:
    """Detects weight changes between batches that were not synchronized across workers."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._progress = -1.0

    def before_batch(self, loop: Loop) -> None:
        """Check whether the weights were updated without being synchronized across workers.

        Call this only before a batch that all ranks process, because it may run a collective.

        Raises:
            UserError: the weights change without an exchange.
        """
        session = self._session
        record = session.record
        averaging = None if session.rule.exchanges_weights else session.averaging
        if averaging is None:
            progress = record.steps
            # Skip the first batch, since a script may load a checkpoint between epochs.
            first = 1
        else:
            progress = averaging.exchanges
            # With very short epochs, an update is only visible across an epoch boundary. Loading a
            # checkpoint there is harmless, because bsp's drift check finds equal weights.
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
