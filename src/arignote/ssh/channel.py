"""Message framing and heartbeats over the pipes between the launcher and a host's agent."""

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
"""Until the workers start, each side considers its peer lost after this long without data."""
CHUNK_BYTES = 1 << 16
_BEAT_SECONDS = 1.0
_HEADER = struct.Struct("!BI")


class Kind(IntEnum):
    """The type of a frame's payload. These byte values never occur in a shell's UTF-8 output."""

    BEAT = 0xF5
    EVENT = 0xF6
    """An event defined in `protocol/events.py`."""
    TRANSFER = 0xF7
    """Data from rsync or tar. An empty frame marks the end of the stream."""
    KEYBOARD = 0xF8
    """Keyboard input for worker 0."""
    CALL = 0xF9
    """An RPC request or response; see `rpc/calls.py`."""


class Channel:
    """One end of a framed connection over two pipes, which sends heartbeats until it is closed.

    Both files must be unbuffered.

    Attributes:
        silent_seconds: how long `frames` has been waiting for the next byte, excluding any time
            in which this process was suspended or not reading.
        patience_seconds: how long `frames` waits for data before it stops.
        is_given_up: if set, `frames` stops after the next second without data.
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
        """Send a frame. If the peer is gone, this raises no error, but `frames` stops."""
        if threading.get_ident() == self._reader:
            # A write can block during an outage, which would keep this thread from timing out.
            self.post(kind, data)
            return
        with self._lock, suppress(OSError, ValueError):
            write_all(self._target, _HEADER.pack(kind, len(data)) + data)

    def post(self, kind: Kind, data: bytes) -> None:
        """Queue a frame for the background thread, so that an outage cannot block the caller."""
        self._answers.put((kind, data))

    def frames(self) -> Iterator[tuple[Kind, bytes]]:
        """Yield incoming frames until the peer disconnects or times out."""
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
        """Close the outgoing pipe so that the peer exits.

        If a write is stuck, the pipe stays open and the caller must kill the process instead.
        """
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
        """Send the frames that `post` has queued, and a heartbeat whenever the queue is idle."""
        while not self._target.closed:
            try:
                self.send(*self._answers.get(timeout=_BEAT_SECONDS))
            except queue.Empty:
                self.send(Kind.BEAT)


def write_all(target: IO[bytes], data: bytes) -> None:
    """Write all of `data` to an unbuffered file, retrying after partial writes."""
    rest = memoryview(data)
    while rest:
        rest = rest[target.write(rest) :]
