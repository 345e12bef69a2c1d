"""Each worker tells the others how far its script is, in notes that nobody waits for.

DDP makes every worker run the same synchronizing backward passes and the same collectives. So their
numbers are a `Position` that means the same on all workers. A note has its sender's position, what
it does there, its last save, and the steps that it has begun since its last note.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from arignote.comm.base import Communicator
from arignote.comm.notes import Notes, Topic
from arignote.unchanged.checks.stalls import ENDED, LEFT_GROUP

STEP = "a step"
"""Where a worker is if it is in no collective, and has not left. It sends nothing after `ENDED`."""

_MOST_STEPS = 8
_SECONDS_APART = 0.25
"""A running worker reports after so many steps or this time. Neither was measured; they only delay
a warning, or a worker that has skipped a step under a periodic rule."""


class Position(NamedTuple):
    """How many synchronizing backward passes and collectives a script has begun."""

    passes: int = 0
    collectives: int = 0


class StepEntry(NamedTuple):
    """One step of a module's rule."""

    module: int
    number: int
    learning_rate: float
    position: Position


@dataclass
class Worker:
    """What we know of this worker or of another one."""

    rank: int
    position: Position
    doing: str = ""
    """The collective in which it waits, `LEFT_GROUP`, `ENDED`, or nothing."""
    last_save: int = 0
    """The number of its last collective that belonged to the save of a checkpoint."""

    @property
    def has_left(self) -> bool:
        """Whether it will make no further step."""
        return self.doing in (LEFT_GROUP, ENDED)


class Journal:
    """This worker's notes, and those of its peers.

    Args:
        on_step: it gets each step of each worker, this one's too, with that worker's rank.
    """

    def __init__(self, comm: Communicator, on_step: Callable[[int, StepEntry], None]) -> None:
        self.own = Worker(comm.rank, Position())
        self.peers = [Worker(rank, Position()) for rank in sorted(comm.others)]
        self.notes = Notes(comm, Topic.PROGRESS)
        self._others = comm.others
        self._on_step = on_step
        self._steps: list[StepEntry] = []
        self._sent_at = time.monotonic()
        self._told: tuple[Position, str] | None = None

    def advance(self, *, passes: int = 0, collectives: int = 0) -> None:
        """Move this worker's position."""
        last = self.own.position
        self.own.position = Position(last.passes + passes, last.collectives + collectives)
        self.own.doing = ""

    def add(self, step: StepEntry) -> None:
        """Note a step of this worker."""
        self._on_step(self.own.rank, step)
        self._steps.append(step)
        if len(self._steps) >= _MOST_STEPS or time.monotonic() - self._sent_at > _SECONDS_APART:
            self.exchange()

    def tell(self, doing: str) -> None:
        """Tell the others at once what this worker does."""
        self.own.doing = doing
        self.exchange()

    def exchange(self) -> None:
        """Send what is new, if anything is, and read what has arrived; it never waits."""
        self._sent_at = time.monotonic()
        state = self.own.position, self.own.doing
        if self._steps or state != self._told:
            self._told = state
            self.notes.send(self._others, [*state, self.own.last_save, self._steps])
            self._steps.clear()
        self.read()

    def read(self) -> None:
        """Take in the notes that have arrived."""
        self.notes.poll()
        for peer in self.peers:
            while note := self.notes.take(peer.rank):
                position, peer.doing, peer.last_save, steps = note.value
                peer.position = Position(*position)
                for module, number, rate, at in steps:
                    self._on_step(peer.rank, StepEntry(module, number, rate, Position(*at)))

    def wait_for(self, peer: Worker, what: str) -> None:
        """Wait for the next note of `peer`; see `Notes.wait`."""
        self.notes.wait(peer.rank, what)
        self.read()
