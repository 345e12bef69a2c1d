"""Notes between workers, which the sender never waits for, and which are read some steps later.

A note has a JSON value and may have further bytes. It travels as a head of fixed size, which holds
a short note whole, and as the rest. The notes of one topic between two workers keep their order.
"""

from __future__ import annotations

import json
import struct
import threading
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple

from arignote.base.lazy import torch
from arignote.comm.base import Communicator, Request

_LENGTHS = struct.Struct("<II")
"""A note begins with the offsets at which its value and its data end."""
_HEAD_BYTES = 64
_PIECE_BYTES = 60_000
"""MPI over TCP and gloo both send a message of this size without waiting for its receiver."""
_NAP_SECONDS = 0.005


class Topic(IntEnum):
    """The tag of a note's head. Its rest has the next one."""

    BUFFERS = 100
    DECAY = 102
    PHASES = 104
    PROGRESS = 106
    SLOTS = 108
    SPEED = 110


class Note(NamedTuple):
    """What another worker has passed to `Notes.send`."""

    value: Any
    data: bytearray


@dataclass
class _Incoming:
    """A note whose receives have begun."""

    head: bytearray
    requests: list[Request]
    rest: bytearray | None = None
    """None until the head has told its length."""

    def is_idle(self) -> bool:
        self.requests = [request for request in self.requests if not request.done()]
        return not self.requests


class Notes:
    """Sends and receives the notes of one topic. Only `close` is collective."""

    def __init__(self, comm: Communicator, topic: Topic) -> None:
        self.comm = comm
        self._tag = int(topic)
        self._incoming: dict[int, deque[_Incoming]] = defaultdict(deque)
        self._sent = [0] * comm.size
        self._taken = [0] * comm.size
        self._sends: deque[Request] = deque()
        self._lock = threading.Condition()
        """It guards `_sends`."""
        self._is_polling = False

    def send(self, ranks: Iterable[int], value: Any, data: bytes = b"") -> None:
        """Begin to send a note to these workers."""
        text = json.dumps(value, separators=(",", ":")).encode()
        value_end = _LENGTHS.size + len(text)
        note = bytearray(_LENGTHS.pack(value_end, value_end + len(data)) + text + data)
        (head,) = _pieces(note[:_HEAD_BYTES].ljust(_HEAD_BYTES))
        rest = _pieces(note[_HEAD_BYTES:])
        with self._lock:
            for rank in ranks:
                self._sent[rank] += 1
                self._sends.append(self.comm.send(head, rank, self._tag))
                self._sends.extend(self.comm.send(piece, rank, self._tag + 1) for piece in rest)
            # Some versions of Python start no thread in an exit handler.
            may_start = self.comm.thread_multiple and threading.main_thread().is_alive()
            if self._is_sending() and may_start and not self._is_polling:
                self._is_polling = True
                threading.Thread(target=self._keep_sending, name="notes", daemon=True).start()

    def _is_sending(self) -> bool:
        while self._sends and self._sends[0].done():
            self._sends.popleft()
        return bool(self._sends)

    def _keep_sending(self) -> None:
        """MPI moves data only inside its calls, and the script may be waiting for the receiver."""
        with self._lock:
            # After an error in a script, no thread may be inside MPI when that is finalized.
            while threading.main_thread().is_alive() and self._is_sending():
                self._lock.wait(_NAP_SECONDS)
            self._is_polling = False

    def poll(self) -> None:
        """Begin to receive the notes that are arriving, and let MPI move their data."""
        while (source := self.comm.probe(self._tag)) is not None:
            self._receive_head(source)
        for source, notes in self._incoming.items():
            for note in (one for one in notes if one.rest is None):
                if not note.is_idle():
                    break
                _, length = _LENGTHS.unpack_from(note.head)
                note.rest = bytearray(max(length - _HEAD_BYTES, 0))
                note.requests = self._receive(note.rest, source, self._tag + 1)

    def _receive_head(self, source: int) -> None:
        head = bytearray(_HEAD_BYTES)
        self._incoming[source].append(_Incoming(head, self._receive(head, source, self._tag)))

    def _receive(self, memory: bytearray, source: int, tag: int) -> list[Request]:
        return [self.comm.receive(piece, source, tag) for piece in _pieces(memory)]

    def take(self, source: int) -> Note | None:
        """Return the next note of a worker, if it was there at the last `poll` or `wait`."""
        notes = self._incoming[source]
        if not notes or notes[0].rest is None or not notes[0].is_idle():
            return None
        whole = notes[0].head + notes[0].rest
        notes.popleft()
        self._taken[source] += 1
        value_end, data_end = _LENGTHS.unpack_from(whole)
        return Note(json.loads(whole[_LENGTHS.size : value_end]), whole[value_end:data_end])

    def wait(self, source: int, what: str) -> None:
        """Wait until the next note of a worker is there.

        Raises:
            LostWorkerError: it did not arrive before the deadline.
        """
        if not self._incoming[source]:
            self._receive_head(source)
        note = self._incoming[source][0]
        while note.rest is None or not note.is_idle():
            self.comm.wait(note.requests, what)
            self.poll()

    def next(self, source: int, what: str) -> Note:
        """Return the next note of a worker; see `wait`."""
        while (note := self.take(source)) is None:
            self.wait(source, what)
        return note

    def arrived(self, what: str) -> Iterator[tuple[int, Note]]:
        """Yield the notes whose heads are there, with their senders, and leave no receive open."""
        self.poll()
        while sources := [source for source, notes in self._incoming.items() if notes]:
            yield sources[0], self.next(sources[0], what)

    def close(self, what: str) -> None:
        """Drop the notes that nobody has read, so that their senders can finish; collective."""
        for source, counts in enumerate(self.comm.allgather_object(self._sent, what)):
            while self._taken[source] < counts[self.comm.rank]:
                self.next(source, what)
        with self._lock:
            if self._sends:
                self.comm.wait(list(self._sends), what)
            self._sends.clear()


def _pieces(memory: bytearray) -> list[torch.Tensor]:
    """Return tensors that share this memory."""
    view = memoryview(memory)
    starts = range(0, len(memory), _PIECE_BYTES)
    return [torch.frombuffer(view[at : at + _PIECE_BYTES], dtype=torch.uint8) for at in starts]
