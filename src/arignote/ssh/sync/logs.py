"""Append log lines from remote hosts to the corresponding log files on the local host."""

from __future__ import annotations

import os
import time
from collections import deque
from pathlib import Path

from arignote.ssh.disk.changes import HOME, START, Change, Lines
from arignote.ssh.disk.listing import entry_at
from arignote.ssh.disk.writers import has_writer_without_append
from arignote.ssh.sync.broker import Broker
from arignote.ssh.sync.reconcile import is_later
from arignote.ssh.sync.tails import ends_with_line
from arignote.ssh.sync.transition import Transition

_RECHECK_SECONDS = 5.0


class Logs:
    """Queues remote log lines and appends them locally. Callers must hold the broker's lock.

    Attributes:
        waiting: for each log, the lines that could not be appended yet.
    """

    def __init__(self, broker: Broker, transition: Transition) -> None:
        self._broker, self._home, self._transition = broker, broker.home, transition
        self.waiting: dict[str, deque[Lines]] = {}
        self._writers: dict[str, tuple[float, bool]] = {}

    def add(self, lines: Lines) -> None:
        """Queue log lines, and append them to the local file as soon as it is safe."""
        self.waiting.setdefault(lines.version.path, deque()).append(lines)
        self.flush()

    def flush(self, *, is_last: bool = False) -> None:
        """Append the queued log lines that can now be written safely, or all if `is_last`."""
        for path, queue in list(self.waiting.items()):
            self._home.refresh([path])
            if is_last or not (path in self._broker.tasks[HOME] or self._must_wait(path)):
                while queue and self._append(queue[0]):
                    queue.popleft()
            if not queue:
                del self.waiting[path]
                self._broker.changed.notify_all()

    def _must_wait(self, path: str) -> bool:
        """Return whether appending to a log must wait because a local process is writing it.

        That process may be in the middle of a line, or may overwrite whatever we append.
        """
        if not self._home.is_open(path):
            self._writers.pop(path, None)
            return False
        if not ends_with_line(self._home.root / path):
            return True
        # Cache the result, since searching all processes for every line is too slow.
        if self._writers.get(path, (0.0,))[0] < time.monotonic():
            found = has_writer_without_append(self._home.root / path)
            self._writers[path] = time.monotonic() + _RECHECK_SECONDS, found
        return self._writers[path][1]

    def _append(self, lines: Lines) -> bool:
        """Append lines to the local log file, and return whether that succeeded."""
        home, version, path = self._home, lines.version, lines.version.path
        if not home.accepts(version):
            self._broker.refused.add(version.content_id)
            return False
        head = home.version_at(path)
        is_excluded = home.excludes(path)
        is_secret = head.is_private and head.disk == HOME and not is_excluded
        if head.entry and (not head.is_file or is_secret):
            return False
        was_equal = version.base == head.content_id and path not in home.unfinished
        # A remote host never has an excluded log of an earlier run, but may still replace it.
        if is_excluded and lines.starts_anew and head.content_id.startswith(START):
            was_equal = path not in home.unfinished
        try:
            # If all workers truncate one log at startup, they must not erase each other's lines.
            if lines.starts_anew and was_equal and is_later(version, head):
                self._transition.apply([Change(path)], home.count, self._broker.kept())
            if not self._transition.make_parents(path):
                return False
            _append_to(home.root / path, lines.data)
        except OSError:
            return False
        entry = entry_at(home.root, path)
        if was_equal and entry and entry.size == lines.offset + len(lines.data) == version.size:
            # Both hosts now have the same file, so it does not need to be sent back.
            is_ours = home.version_at(path).entry is None or head.by_worker
            home.note(version._replace(entry=entry, by_worker=is_ours), entry)
            self._broker.set_head(version._replace(entry=entry), [HOME, version.disk])
        else:
            if head.entry is None or head.by_worker:
                home.modes.setdefault(path, "a")
            home.refresh([path])
        return True


def _append_to(path: Path, data: bytes) -> None:
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
    with os.fdopen(os.open(path, flags, 0o666), "ab") as file:
        file.write(data)
