"""Share `trickle`'s compression settings among a host's workers when each trains a model shard.

The first worker on each host is its *leader*. The leaders measure the network and choose settings
from the message sizes and timings of whole hosts. The other workers adopt those settings.

A host's workers communicate only at the end of a backward pass, which FSDP makes them run together.
It is therefore safe for their rules to run different numbers of communication rounds.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from arignote.comm.base import Communicator
from arignote.rules.trickle.amount import Amount
from arignote.rules.trickle.follower import Timing


class SharedLink:
    """The timings and compression settings shared by the workers on one host.

    Attributes:
        amount, is_sliced: the settings that the leaders chose most recently.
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
        """Record this worker's timing, and return the host's latest combined timing."""
        self._own = own
        return self._of_host

    def end_pass(self, open_slot: Callable[[], None]) -> None:
        """Exchange timings and settings after backward. All workers on the host must call this."""
        if self.leads:
            open_slot()
        own = [*self._own, self.amount, self.is_sliced]
        found = self._host.allgather_object(own, "the end of a backward pass")
        steps, transfers, amounts, are_sliced = zip(*found, strict=True)
        # Use the shortest step, since the others include FSDP's wait for the slowest worker.
        self._of_host = Timing(min(steps), max(transfers))
        if not self.leads:
            self.amount = amounts[0] and Amount(*amounts[0])
            self.is_sliced = are_sliced[0]
            open_slot()
