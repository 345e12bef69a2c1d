"""Each worker tells the others how far its script is, in short messages that nobody waits for.

DDP makes every worker run the same synchronizing backward passes and the same collectives. So their
numbers are a `Position` that means the same on all workers. A message has its sender's position,
what it does there, and the steps that it has begun since its last message.
"""

from __future__ import annotations

import json
import time
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

import torch

from arignote.comm.base import Communicator, Request

LEFT_GROUP = "destroy_process_group"
ENDED = "the end of its script"
"""What a worker does after its training. It sends nothing after `ENDED`."""

_TAG = 1
_MESSAGE_BYTES = 640
_MOST_STEPS = 8
_MOST_CHARACTERS = 120
"""These bounds let a message fit into its bytes."""
_SECONDS_APART = 0.25
"""A running worker reports after this time. It delays a worker that has skipped a step."""


class Position(NamedTuple):
    """How many synchronizing backward passes and collectives a script has begun."""

    passes: int
    collectives: int


class StepEntry(NamedTuple):
    """One step of a module's rule."""

    module: int
    position: Position
    learning_rate: float


@dataclass
class Peer:
    """What we know of another worker."""

    rank: int
    buffer: torch.Tensor
    receive: Request | None
    """That of its next message; None after its last one."""
    position: Position = field(default=Position(0, 0))
    doing: str = ""
    """The collective in which it waits, `LEFT_GROUP`, `ENDED`, or nothing."""
    steps: deque[StepEntry] = field(default_factory=deque)
    """Those of its steps that have not been matched with one of this worker."""

    @property
    def has_left(self) -> bool:
        """Whether it will make no further step."""
        return self.doing in (LEFT_GROUP, ENDED)


class Journal:
    """This worker's messages, and those of its peers; `comm` must serve nothing else."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.peers = []
        for rank in sorted(comm.others):
            buffer = torch.zeros(_MESSAGE_BYTES, dtype=torch.uint8, device="cpu")
            self.peers.append(Peer(rank, buffer, comm.receive(buffer, rank, _TAG)))
        self._steps: list[StepEntry] = []
        self._sent: list[Request] = []
        self._sent_at = time.monotonic()
        self._told: tuple[Position, str] | None = None

    def add(self, step: StepEntry) -> None:
        """Note a step for the next message, which `is_due` then asks for in time."""
        self._steps.append(step)

    @property
    def is_due(self) -> bool:
        """Whether a worker that is not about to wait should send a message now."""
        is_full = len(self._steps) >= _MOST_STEPS
        return is_full or time.monotonic() - self._sent_at > _SECONDS_APART

    def send(self, position: Position, doing: str = "") -> None:
        """Tell the others what is new, if anything is."""
        self._sent_at = time.monotonic()
        if not self._steps and (position, doing) == self._told:
            return
        self._told = position, doing
        # Other characters would take several bytes each.
        text = doing.encode("ascii", "replace").decode()[:_MOST_CHARACTERS]
        steps = [[*step[:2], float(f"{step.learning_rate:.6g}")] for step in self._steps]
        self._steps.clear()
        data = json.dumps([position, text, steps], separators=(",", ":")).encode()
        message = torch.frombuffer(bytearray(data.ljust(_MESSAGE_BYTES)), dtype=torch.uint8)
        self._sent = [request for request in self._sent if not request.done()]
        self._sent += [self.comm.send(message, peer.rank, _TAG) for peer in self.peers]

    def read(self) -> None:
        """Take in the messages that have arrived, without waiting."""
        for peer in self.peers:
            while peer.receive is not None and peer.receive.done():
                position, peer.doing, steps = json.loads(peer.buffer.numpy().tobytes())
                peer.position = Position(*position)
                for module, at, rate in steps:
                    peer.steps.append(StepEntry(module, Position(*at), rate))
                peer.receive = None
                if peer.doing != ENDED:
                    peer.receive = self.comm.receive(peer.buffer, peer.rank, _TAG)

    def wait_for(self, peer: Peer, what: str) -> None:
        """Wait for the next message of `peer`.

        Raises:
            LostWorkerError: the peer has died, or has sent nothing before the deadline.
        """
        if peer.receive is not None:
            self.comm.wait([peer.receive], what)
        self.read()

    def close(self) -> None:
        """Free the communicator, after all workers have sent `ENDED`; collective."""
        self.comm.wait(self._sent, ENDED)
        self.comm.close()
