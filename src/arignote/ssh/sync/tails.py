"""Find the lines appended to logs and text files on a remote host, so that only those are sent."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from arignote.ssh.disk.changes import Change, Lines
from arignote.ssh.disk.listing import Entry, entry_at, is_log

_MOST_BYTES = 1 << 18
_CHECKED_BYTES = 256


@dataclass
class _Position:
    offset: int = 0
    before: bytes = b""
    """The last bytes before the offset, which show whether the file has been rewritten."""
    starts_anew: bool = False


class Tails:
    """Tracks how much of each log file under `root` has been sent to the launcher.

    Attributes:
        unsent: the lines that have not been sent to the launcher yet.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._positions: dict[str, _Position] = {}
        self.unsent: list[Lines] = []

    def before_write(self, path: str, mode: str) -> None:
        """Update the read position for a file that a worker is about to open in `mode`.

        All earlier changes to the file must already be recorded.
        """
        if "a" in mode and ("b" not in mode or is_log(path)):
            if not self._is_valid(path):
                self.start_at_end(path)
        elif "w" in mode and is_log(path):
            self._positions[path] = _Position(starts_anew=True)
        else:
            self._positions.pop(path, None)

    def start_at_end(self, path: str) -> None:
        """Move the read position to the end of the file, so that only later bytes are sent."""
        size = entry.size if (entry := entry_at(self._root, path)) else 0
        self._positions[path] = _Position(size, self._before(path, size))

    def after_whole(self, path: str, size: int) -> None:
        """Reset the read position after a file was transferred in full or deleted."""
        if path in self._positions:
            self._positions[path] = _Position(size, self._before(path, size))

    def withdraw(self, path: str, base: str) -> str:
        """Discard a log's unsent lines, and return the ID of the version that they extended.

        Return `base` if there are no unsent lines.
        """
        bases = [lines.version.base for lines in self.unsent if lines.version.path == path]
        self.unsent = [lines for lines in self.unsent if lines.version.path != path]
        return bases[0] if bases else base

    def follows(self, path: str, entry: Entry, *, is_new: bool) -> bool:
        """Return whether a file is known to have changed only by appending."""
        if is_new and is_log(path):
            self._positions.setdefault(path, _Position())
        return self._is_valid(path) and (self.lags(path, entry) or not entry.size)

    def lags(self, path: str, entry: Entry) -> bool:
        """Return whether a log has bytes that were not read yet."""
        return self._positions[path].offset < entry.size

    def read(self, version: Change, *, is_open: bool) -> bool:
        """Queue the next chunk of new log lines, and return whether the end was reached."""
        path, position = version.path, self._positions[version.path]
        data = self._read(path, position.offset, min(version.size - position.offset, _MOST_BYTES))
        is_cut = len(data) == _MOST_BYTES
        if (is_open or is_cut) and "tfevents" not in path:
            # Send only complete lines, so that hosts' output does not interleave within a line. A
            # line that fills the whole chunk is sent anyway.
            data = data[: data.rfind(b"\n") + 1] or (data if is_cut else b"")
        end = position.offset + len(data)
        if data or not version.size:
            self.unsent.append(Lines(version, position.offset, position.starts_anew, data, is_cut))
            self._positions[path] = _Position(end, (position.before + data)[-_CHECKED_BYTES:])
        return end == version.size

    def _is_valid(self, path: str) -> bool:
        position = self._positions.get(path)
        return position is not None and self._before(path, position.offset) == position.before

    def _before(self, path: str, offset: int) -> bytes:
        size = min(offset, _CHECKED_BYTES)
        return self._read(path, offset - size, size)

    def _read(self, path: str, offset: int, size: int) -> bytes:
        with suppress(OSError), (self._root / path).open("rb") as file:
            file.seek(offset)
            return file.read(size)
        return b""


def ends_with_line(path: Path) -> bool:
    """Return whether a file is empty, or its last line is complete."""
    with suppress(OSError), path.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - 1))
        return file.read(1) in (b"", b"\n")
    return False
