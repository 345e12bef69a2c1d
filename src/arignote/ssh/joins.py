"""Detect a worker that exited while another worker waits for it in `init_process_group`."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from arignote.ssh.cause import Failure, FailureKind
from arignote.ssh.worker.reports import Joining

_WAIT_SECONDS = 3.0
"""How long a call must block to count as waiting. Torch's fake backend never waits for a peer."""


class Joins:
    """Tracks the workers' calls to `init_process_group` to detect a wait that can never finish.

    Args:
        hosts: the host of each worker.
    """

    def __init__(self, hosts: Sequence[str], clock: Callable[[], float] = time.monotonic) -> None:
        self._hosts, self._clock = hosts, clock
        self._joined: Counter[int] = Counter()
        """How many groups each worker has joined."""
        self._waiting_since: dict[int, float] = {}

    @property
    def waiting(self) -> set[int]:
        """The ranks that are inside `init_process_group`."""
        return set(self._waiting_since)

    def hear(self, joining: Joining) -> None:
        """Record that a worker has entered or left `init_process_group`."""
        self._joined[joining.rank] += joining.has_joined
        self._waiting_since.pop(joining.rank, None)
        if joining.is_waiting:
            self._waiting_since[joining.rank] = self._clock()

    def failure(self, codes: Mapping[int, int]) -> Failure | None:
        """Return a failure if a worker exited with code 0 while another is waiting for it.

        `codes` maps the ranks that have exited to their exit codes.
        """
        for waiting, since in sorted(self._waiting_since.items()):
            if waiting in codes or self._clock() - since < _WAIT_SECONDS:
                continue
            for rank in sorted(rank for rank, code in codes.items() if not code):
                if self._joined[rank] <= self._joined[waiting]:
                    why = f"worker {waiting} on {self._hosts[waiting]} is waiting for it"
                    return Failure(self._hosts[rank], FailureKind.LEFT, rank=rank, why=why)
        return None
