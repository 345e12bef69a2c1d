"""Share each worker's progress through its script with the other workers, without blocking.

DDP makes every worker run the same synchronizing backward passes and the same collectives, so their
counts form a `Position` that is comparable across workers. Each update (a *note*) contains the
sender's position, its current activity, its last save, and the steps that it has started since its
previous update. `desync.py`, `skips.py` and `evaluation/vote.py` use these updates.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from arignote.comm.base import Communicator
from arignote.comm.notes import Notes, Topic
from arignote.drop_in.checks.stalls import ENDED, LEFT_GROUP

STEP = "a step"
"""The location of a worker that is in no collective and has not left the process group."""

_MOST_STEPS = 8
_SECONDS_APART = 0.25
"""A running worker sends an update after this many steps or seconds. The values are not tuned. They
only affect how soon a warning appears, or a worker catches up on a skipped step.
"""


class Position(NamedTuple):
    """How many synchronizing backward passes and collectives a script has begun."""

    passes: int = 0
    collectives: int = 0


class StepEntry(NamedTuple):
    """A record of one step of a module's synchronization rule."""

    module: int
    number: int
    learning_rate: float
    position: Position


@dataclass
class Worker:
    """The last known progress of one worker, either this process or a peer."""

    rank: int
    position: Position
    doing: str = ""
    """The collective that the worker is waiting in, `LEFT_GROUP`, `ENDED`, or an empty string."""
    last_save: int = 0
    """The sequence number of the worker's last collective that was part of a checkpoint save."""
    forwards: int = 0
    """The forward passes with gradients since the last synchronizing backward pass."""

    @property
    def has_left(self) -> bool:
        """Whether the worker has destroyed its process group or finished its script."""
        return self.doing in (LEFT_GROUP, ENDED)


class Journal:
    """Sends this worker's progress updates and tracks the progress of its peers.

    Args:
        on_step: called with the rank and the entry for every step of every worker.

    Attributes:
        on_news: called with a peer's rank and each value that the peer has passed to `exchange`.
    """

    def __init__(self, comm: Communicator, on_step: Callable[[int, StepEntry], None]) -> None:
        self.own = Worker(comm.rank, Position())
        self.peers = [Worker(rank, Position()) for rank in sorted(comm.others)]
        self.notes = Notes(comm, Topic.PROGRESS)
        self._others = comm.others
        self._on_step = on_step
        self._steps: list[StepEntry] = []
        self._sent_at = time.monotonic()
        self._told: tuple[Position, str, int] | None = None
        self.on_news: Callable[[int, Any], None] = lambda *_: None
        self._awaited: Worker | None = None

    def advance(self, *, passes: int = 0, collectives: int = 0) -> None:
        """Add to this worker's counts of backward passes and collectives."""
        last = self.own.position
        self.own.position = Position(last.passes + passes, last.collectives + collectives)
        self.own.doing = ""
        if passes:
            self.own.forwards = 0

    def add(self, step: StepEntry) -> None:
        """Record a step of this worker, and send the recorded steps if an update is due."""
        self._on_step(self.own.rank, step)
        self._steps.append(step)
        if len(self._steps) >= _MOST_STEPS or time.monotonic() - self._sent_at > _SECONDS_APART:
            self.exchange()

    def tell(self, doing: str) -> None:
        """Set this worker's current activity and send it to the other workers immediately."""
        self.own.doing = doing
        self.exchange()

    def exchange(self, news: Any = None) -> None:
        """Send any new progress and read the updates that have arrived, without blocking.

        Args:
            news: a JSON value to send along, for the peers' `on_news`.
        """
        self._sent_at = time.monotonic()
        state = self.own.position, self.own.doing, self.own.forwards
        if self._steps or state != self._told or news:
            self._told = state
            self.notes.send(self._others, [*state, self.own.last_save, self._steps, news])
            self._steps.clear()
        self.read()

    def read(self) -> None:
        """Apply the progress updates that have arrived from other workers."""
        self.notes.poll()
        for peer in self.peers:
            # A long wait calls this method too (`Progress.while_waiting`). If that call took the
            # awaited update, the wait would continue until another one came, which may be never.
            if peer is self._awaited:
                continue
            while note := self.notes.take(peer.rank):
                position, peer.doing, peer.forwards, peer.last_save, steps, news = note.value
                peer.position = Position(*position)
                if news:
                    self.on_news(peer.rank, news)
                for module, number, rate, at in steps:
                    self._on_step(peer.rank, StepEntry(module, number, rate, Position(*at)))

    def wait_for(self, peer: Worker, what: str) -> None:
        """Block until the next progress update from `peer` arrives, and apply it."""
        self._awaited = peer
        try:
            self.notes.wait(peer.rank, what)
        finally:
            self._awaited = None
        self.read()
