"""Create the pipes and pseudo-terminals for the standard streams of a host's workers."""

from __future__ import annotations

import fcntl
import os
import select
import struct
import termios
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from arignote.ssh.channel import CHUNK_BYTES
from arignote.ssh.worker.wrapper import stream_file

_MOST_READS = 32
"""Enough reads to drain a pseudo-terminal, which returns 4 KiB at a time."""


class Streams:
    """The workers' stdin, stdout and stderr, as named pipes or links to pseudo-terminals.

    They are created in the control directory, where each worker's wrapper opens them.

    Args:
        terminal: the fields of `console.Terminal`, which worker 0's streams imitate.
    """

    def __init__(self, folder: Path, ranks: list[int], terminal: dict[str, list[int]]) -> None:
        self._readers: dict[int, tuple[int, int]] = {}
        """Maps each file descriptor that we read to the worker's rank and stream (1 or 2)."""
        self._terminals: list[int] = []
        self._keyboard: list[int] = []
        self._held: list[int] = []
        for rank in ranks:
            paths = [folder / stream_file(rank, descriptor) for descriptor in range(3)]
            terminals = terminal["descriptors"] if rank == 0 else []
            if 0 in terminals:
                self._keyboard.append(_pipe(paths[0]))
                # Ctrl-D may come before the worker starts, and a pipe with no open end loses data.
                self._held.append(os.open(paths[0], os.O_RDONLY | os.O_NONBLOCK))
            else:
                paths[0].symlink_to(os.devnull)
            for descriptor in (1, 2):
                if rank == 0 and descriptor in terminal["merged"]:
                    # Share one stream, so that progress bars and other output stay in order.
                    paths[descriptor].symlink_to(paths[1])
                else:
                    make = self._terminal if descriptor in terminals else _pipe
                    self._readers[make(paths[descriptor])] = rank, descriptor
        self.resize(terminal["size"])

    def wait(self, seconds: float) -> None:
        """Block until a worker has printed something, or for at most `seconds`."""
        waiting = select.poll()
        for reader in self._readers:
            waiting.register(reader, select.POLLIN)
        waiting.poll(1000 * seconds)

    def read(self) -> Iterator[tuple[int, int, bytes]]:
        """Yield `(rank, descriptor, data)` for each stream that has new output."""
        for reader, (rank, descriptor) in self._readers.items():
            data = b""
            with suppress(OSError):
                for _ in range(_MOST_READS):
                    data += os.read(reader, CHUNK_BYTES)
            if data:
                yield rank, descriptor, data

    def type(self, data: bytes) -> None:
        """Write keyboard input to worker 0's stdin. Empty `data` closes it."""
        for keyboard in self._keyboard:
            with suppress(OSError):
                os.write(keyboard, data)
        while self._keyboard and not data:
            os.close(self._keyboard.pop())

    def resize(self, size: list[int]) -> None:
        """Set the size of the pseudo-terminals to `[columns, lines]`."""
        for terminal in self._terminals:
            fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", size[1], size[0], 0, 0))

    def close(self) -> None:
        """Close all pipes and terminals."""
        self.type(b"")
        for file in [*self._readers, *self._terminals, *self._held]:
            os.close(file)
        self._readers, self._terminals, self._held = {}, [], []

    def _terminal(self, path: Path) -> int:
        ours, theirs = os.openpty()
        modes = termios.tcgetattr(theirs)
        # The user's terminal adds the carriage returns.
        modes[1] &= ~termios.OPOST
        termios.tcsetattr(theirs, termios.TCSANOW, modes)
        os.set_blocking(ours, False)
        path.symlink_to(os.ttyname(theirs))
        self._terminals.append(theirs)
        return ours


def _pipe(path: Path) -> int:
    os.mkfifo(path)
    # Opening both ends keeps `open` from blocking and reads from returning EOF.
    return os.open(path, os.O_RDWR | os.O_NONBLOCK)
