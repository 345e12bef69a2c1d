"""Notes between workers, which the sender never waits for, and which are read some steps later.

A note has a JSON value and may have further bytes. The notes of one topic between two workers keep
their order.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Collection, Iterator
from enum import IntEnum
from typing import Any, NamedTuple

from arignote.comm.base import Communicator
from arignote.comm.note_pieces import InPieces

_LENGTH = struct.Struct("<I")
"""A note begins with the length of its value."""
_encode = json.JSONEncoder(separators=(",", ":")).encode
_decode = json.JSONDecoder().raw_decode


class Topic(IntEnum):
    """The tag of a note. Its carrier may also use the next one."""

    BUFFERS = 100
    DECAY = 102
    PHASES = 104
    PROGRESS = 106
    SLOTS = 108
    SPEED = 110
    GAIN = 112
    WEIGHTS = 114
    INPUTS = 116
    STALLS = 118
    STOP = 120
    SIGNAL = 122


class Note(NamedTuple):
    """What another worker has passed to `Notes.send`."""

    value: Any
    data: bytearray


class Notes:
    """Sends and receives the notes of one topic. Only `close` is collective.

    Attributes:
        poll: begins to receive the notes that are arriving, and lets MPI move their data.
        wait: waits until the next note of a worker is there, or raises LostWorkerError.
    """

    def __init__(self, comm: Communicator, topic: Topic) -> None:
        self.comm = comm
        self._carrier = comm.carrier(int(topic)) or InPieces(comm, int(topic))
        self.poll = self._carrier.poll
        self.wait = self._carrier.wait
        self._sent = [0] * comm.size
        self._taken = [0] * comm.size

    def send(self, ranks: Collection[int], value: Any, data: bytes = b"") -> None:
        """Begin to send a note to these workers."""
        text = _encode(value).encode()
        for rank in ranks:
            self._sent[rank] += 1
        self._carrier.send(ranks, _LENGTH.pack(len(text)) + text + data)

    def take(self, source: int) -> Note | None:
        """Return the next note of a worker; one that was there at the last `poll` is not missed."""
        note = self._carrier.take(source)
        if note is None:
            return None
        self._taken[source] += 1
        end = _LENGTH.size + _LENGTH.unpack_from(note)[0]
        return Note(_decode(note[_LENGTH.size : end].decode())[0], note[end:])

    def next(self, source: int, what: str) -> Note:
        """Return the next note of a worker; see `wait`."""
        while (note := self.take(source)) is None:
            self.wait(source, what)
        return note

    def arrived(self, what: str) -> Iterator[tuple[int, Note]]:
        """Yield the notes that have begun to arrive, with their senders; no receive stays open."""
        while sources := self.poll():
            yield sources[0], self.next(sources[0], what)

    def close(self, what: str) -> None:
        """Drop the notes that nobody has read, so that their senders can finish; collective."""
        for source, counts in enumerate(self.comm.allgather_object(self._sent, what)):
            while self._taken[source] < counts[self.comm.rank]:
                self.next(source, what)
        self._carrier.flush(what)
