"""Frames and heartbeats between the launcher and an agent, over a pair of pipes."""

from __future__ import annotations

import queue
import select
import struct
import threading
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from typing import IO

SILENT_SECONDS = 20.0
"""Until the workers start, each side takes the other for lost after this time without a byte."""
CHUNK_BYTES = 1 << 16
_BEAT_SECONDS = 1.0
_HEADER = struct.Struct("!BI")


class Kind(IntEnum):
    """What a frame carries. No text of a shell begins with these bytes."""

    BEAT = 0xF5
    EVENT = 0xF6
    """An event of `protocol/events.py`."""
    TRANSFER = 0xF7
    """Bytes of rsync or tar; an empty frame ends them."""
    KEYBOARD = 0xF8
    """What the user has typed for worker 0."""
    CALL = 0xF9
    """A request or an answer of `rpc/calls.py`."""


class Channel:
    """One end of a channel, which sends heartbeats until it is closed.

    Both files must be unbuffered.

    Attributes:
        silent_seconds: how long `frames` has waited for its next byte. The time in which this
            process is suspended, or does not read, is left out.
        patience_seconds: the silence after which `frames` ends.
        is_given_up: whether it ends at the next second of silence instead.
    """

    def __init__(self, source: IO[bytes], target: IO[bytes]) -> None:
        self._source, self._target = source, target
        self._lock = threading.Lock()
        self.silent_seconds, self.patience_seconds = 0.0, SILENT_SECONDS
        self.fell_silent = self.is_given_up = False
        self._reader = 0
        self._answers: queue.SimpleQueue[tuple[Kind, bytes]] = queue.SimpleQueue()
        threading.Thread(target=self._beat, daemon=True).start()

    def send(self, kind: Kind, data: bytes = b"") -> None:
        """Send a frame. A lost peer raises no error here, but makes `frames` end."""
        if threading.get_ident() == self._reader:
            # Over a dead link, a write blocks, and then nobody would count the silence.
            self._answers.put((kind, data))
            return
        with self._lock, suppress(OSError, ValueError):
            write_all(self._target, _HEADER.pack(kind, len(data)) + data)

    def frames(self) -> Iterator[tuple[Kind, bytes]]:
        """Yield the frames, until the other side has ended or has been silent for too long."""
        self._reader = threading.get_ident()
        with suppress(EOFError, OSError, ValueError):
            while True:
                number, size = _HEADER.unpack(self._read(_HEADER.size))
                kind = Kind(number)
                data = self._read(size)
                if kind is not Kind.BEAT:
                    yield kind, data
        self._reader = 0

    def close(self) -> None:
        """Let the other side end. If a frame is stuck, the caller must end the process instead."""
        if self._lock.acquire(timeout=_BEAT_SECONDS):
            self._target.close()
            self._lock.release()

    def _read(self, size: int) -> bytes:
        data = bytearray()
        waiting = select.poll()
        waiting.register(self._source, select.POLLIN)
        while len(data) < size:
            while not waiting.poll(1000 * _BEAT_SECONDS):
                self.silent_seconds += _BEAT_SECONDS
                if self.is_given_up or self.silent_seconds >= self.patience_seconds:
                    self.fell_silent = True
                    raise EOFError
            if not (more := self._source.read(size - len(data))):
                raise EOFError
            self.silent_seconds = 0.0
            data += more
        return bytes(data)

    def _beat(self) -> None:
        """Send the reader's frames, and a heartbeat whenever it has none."""
        while not self._target.closed:
            try:
                self.send(*self._answers.get(timeout=_BEAT_SECONDS))
            except queue.Empty:
                self.send(Kind.BEAT)


def write_all(target: IO[bytes], data: bytes) -> None:
    """Write to an unbuffered file, which may take only a part at a time."""
    rest = memoryview(data)
    while rest:
        rest = rest[target.write(rest) :]
