"""Frames and heartbeats between the launcher and an agent, over a pair of pipes."""

from __future__ import annotations

import select
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from typing import IO

SILENT_SECONDS = 20.0
"""After this time without a byte, each side assumes that the other is lost."""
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
    """

    def __init__(self, source: IO[bytes], target: IO[bytes]) -> None:
        self._source, self._target = source, target
        self._lock = threading.Lock()
        self.fell_silent = False
        threading.Thread(target=self._beat, daemon=True).start()

    def send(self, kind: Kind, data: bytes = b"") -> None:
        """Send a frame. A lost peer raises no error here, but makes `frames` end."""
        with self._lock, suppress(OSError, ValueError):
            write_all(self._target, _HEADER.pack(kind, len(data)) + data)

    def frames(self) -> Iterator[tuple[Kind, bytes]]:
        """Yield the frames, until the other side has ended or has been silent for too long."""
        with suppress(EOFError, OSError, ValueError):
            while True:
                number, size = _HEADER.unpack(self._read(_HEADER.size))
                kind = Kind(number)
                data = self._read(size)
                if kind is not Kind.BEAT:
                    yield kind, data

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
            if not waiting.poll(1000 * SILENT_SECONDS):
                self.fell_silent = True
                raise EOFError
            if not (more := self._source.read(size - len(data))):
                raise EOFError
            data += more
        return bytes(data)

    def _beat(self) -> None:
        while not self._target.closed:
            self.send(Kind.BEAT)
            time.sleep(_BEAT_SECONDS)


def write_all(target: IO[bytes], data: bytes) -> None:
    """Write to an unbuffered file, which may take only a part at a time."""
    rest = memoryview(data)
    while rest:
        rest = rest[target.write(rest) :]
