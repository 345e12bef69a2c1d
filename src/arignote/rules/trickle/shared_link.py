"""One amount for the workers of a host, if each runs `trickle` on its own shard of a model.

The first workers of the hosts *lead*: they measure the link, and choose for the bytes and the
timings of whole hosts. The others take each amount that the leaders have settled in a meeting.

A host's workers talk only at the end of a backward pass, which FSDP has just made them run
together. So it does no harm if their rules make different rounds, as after a change of a few rows.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from arignote.comm.base import Communicator
from arignote.rules.trickle.amount import Amount
from arignote.rules.trickle.follower import Timing


class SharedLink:
    """What the workers of `host` know of each other.

    Attributes:
        amount, is_sliced: what the leaders had chosen at their last meeting.
    """

    def __init__(self, host: Communicator) -> None:
        self._host = host
        self.workers = host.size
        self.leads = host.rank == 0
        self.amount: Amount | None = None
        self.is_sliced = False
        self._own = Timing(math.inf, 0.0)
        self._of_host = self._own

    def pooled(self, own: Timing) -> Timing:
        """Note this worker's timing, and return the last one of the host."""
        self._own = own
        return self._of_host

    def end_pass(self, open_slot: Callable[[], None]) -> None:
        """Open the slot of a pass so that all can meet in the same one; collective in the host."""
        if self.leads:
            open_slot()
        own = [*self._own, self.amount, self.is_sliced]
        found = self._host.allgather_object(own, "the end of a backward pass")
        steps, transfers, amounts, are_sliced = zip(*found, strict=True)
        # The longer steps include a wait in FSDP for a worker whose message came later.
        self._of_host = Timing(min(steps), max(transfers))
        if not self.leads:
            self.amount = amounts[0] and Amount(*amounts[0])
            self.is_sliced = are_sliced[0]
            open_slot()
