"""Send variable-length messages over MPI, whose receives need to know the size in advance.

This is the MPI transport of `notes.py`. Each message (note) is sent as a fixed-size head that
contains its length, followed by the remaining bytes if it does not fit in the head.
"""

from __future__ import annotations

import struct
import threading
from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass

from arignote.base.lazy import torch
from arignote.comm.base import Communicator, Request

_LENGTH = struct.Struct("<I")
_HEAD_BYTES = 64
_PIECE_BYTES = 60_000
"""MPI over TCP sends a message of this size without waiting for its receiver."""
_NAP_SECONDS = 0.005


@dataclass
class _Incoming:
    """A partially received message: its fixed-size head, remaining bytes and pending requests."""

    head: bytearray
    requests: list[Request]
    rest: bytearray | None = None
    """None until the head, which contains the length, has arrived."""

    def is_idle(self) -> bool:
        self.requests = [request for request in self.requests if not request.done()]
        return not self.requests


class InPieces:
    """Sends each message as a fixed-size prefix (on `tag`) and a remainder (on `tag + 1`)."""

    def __init__(self, comm: Communicator, tag: int) -> None:
        self._comm = comm
        self._tag = tag
        self._incoming: dict[int, deque[_Incoming]] = defaultdict(deque)
        self._sends: deque[Request] = deque()
        self._lock = threading.Condition()
        """Protects `_sends`."""
        self._is_polling = False

    def send(self, ranks: Iterable[int], note: bytes) -> None:
        """Start sending a message to the given ranks, without blocking."""
        comm = self._comm
        whole = bytearray(_LENGTH.pack(_LENGTH.size + len(note)) + note)
        head = torch.frombuffer(whole[:_HEAD_BYTES].ljust(_HEAD_BYTES), dtype=torch.uint8)
        rest = _pieces(whole[_HEAD_BYTES:]) if len(whole) > _HEAD_BYTES else []
        with self._lock:
            for rank in ranks:
                self._sends.append(comm.send(head, rank, self._tag))
                for piece in rest:
                    self._sends.append(comm.send(piece, rank, self._tag + 1))
            needs_thread = self._is_sending() and not self._is_polling and comm.thread_multiple
            # Some Python versions cannot start threads in an exit handler.
            if needs_thread and threading.main_thread().is_alive():
                self._is_polling = True
                threading.Thread(target=self._keep_sending, name="notes", daemon=True).start()

    def _is_sending(self) -> bool:
        while self._sends and self._sends[0].done():
            self._sends.popleft()
        return bool(self._sends)

    def _keep_sending(self) -> None:
        """Poll the pending sends in the background, since MPI progresses only inside its calls."""
        with self._lock:
            # Stop with the main thread, because no thread may be inside MPI when it is finalized.
            while threading.main_thread().is_alive() and self._is_sending():
                self._lock.wait(_NAP_SECONDS)
            self._is_polling = False

    def poll(self) -> list[int]:
        """Post receives for incoming messages, and return the ranks that sent them."""
        while (source := self._comm.probe(self._tag)) is not None:
            self._receive_head(source)
        for source, notes in self._incoming.items():
            for note in notes:
                if note.rest is not None:
                    continue
                if not note.is_idle():
                    break
                (length,) = _LENGTH.unpack_from(note.head)
                note.rest = bytearray(max(length - _HEAD_BYTES, 0))
                if note.rest:
                    note.requests = self._receive(note.rest, source, self._tag + 1)
        return [source for source, notes in self._incoming.items() if notes]

    def _receive_head(self, source: int) -> None:
        head = bytearray(_HEAD_BYTES)
        request = self._comm.receive(torch.frombuffer(head, dtype=torch.uint8), source, self._tag)
        self._incoming[source].append(_Incoming(head, [request]))

    def _receive(self, memory: bytearray, source: int, tag: int) -> list[Request]:
        return [self._comm.receive(piece, source, tag) for piece in _pieces(memory)]

    def take(self, source: int) -> bytearray | None:
        """Return the next message from `source`, or None if it has not fully arrived."""
        notes = self._incoming[source]
        if not notes or notes[0].rest is None or not notes[0].is_idle():
            return None
        whole = notes[0].head + notes[0].rest
        notes.popleft()
        return whole[_LENGTH.size : _LENGTH.unpack_from(whole)[0]]

    def wait(self, source: int, what: str) -> None:
        """Block until the next message from `source` has fully arrived."""
        if not self._incoming[source]:
            self._receive_head(source)
        note = self._incoming[source][0]
        while note.rest is None or not note.is_idle():
            self._comm.wait(note.requests, what)
            self.poll()

    def flush(self, what: str) -> None:
        """Block until all outgoing messages have been sent."""
        with self._lock:
            if self._sends:
                self._comm.wait(list(self._sends), what)
            self._sends.clear()


def _pieces(memory: bytearray) -> list[torch.Tensor]:
    """Split `memory` into message-sized uint8 tensors without copying it."""
    view = memoryview(memory)
    starts = range(0, len(memory), _PIECE_BYTES)
    return [torch.frombuffer(view[at : at + _PIECE_BYTES], dtype=torch.uint8) for at in starts]
