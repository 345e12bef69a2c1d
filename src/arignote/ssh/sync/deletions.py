"""Distinguish a worker's deletions on a remote host from someone clearing the cache.

A worker announces each deletion, which is then applied on the other hosts at once. Any other
deletion is held until deletions have paused. If the remote copy's metadata is gone by then, the
host counts as lost and nothing is reported. Otherwise the deletion is reported as unannounced, and
the launcher destroys no data because of it (`broker.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection

from arignote.ssh.disk.listing import ancestors

_SETTLE_SECONDS = 0.5
_MOST_SETTLE_SECONDS = 5.0
_OF_SQLITE = ("-wal", "-shm", "-journal")
"""SQLite deletes these files itself. A restored one would be replayed into a newer database."""
_ANNOUNCED_SECONDS = 10.0
"""An announcement expires this long after its last use, since the deletion may have failed."""


class Deletions:
    """Tracks which deletions the workers announced. Callers must hold the endpoint's lock.

    Args:
        is_intact: returns whether the remote copy and its metadata still exist.
        on_lost: is called once if they do not.

    Attributes:
        unsettled: the missing paths that are not reported yet.
        is_over: whether recording has stopped, because the remote copy is lost or closed.
    """

    def __init__(self, is_intact: Callable[[], bool], on_lost: Callable[[], None]) -> None:
        self._is_intact, self._on_lost = is_intact, on_lost
        self._announced: dict[str, float] = {}
        """The expiry time of each announcement. A trailing slash covers a directory's contents."""
        self._arrived: set[str] = set()
        """The files that arrived from another host after their deletion was announced."""
        self._settled_at = self._latest = 0.0
        self.unsettled: set[str] = set()
        self.is_over = False

    def announce(self, path: str) -> None:
        """Record that a worker is about to delete or rename `path`.

        A trailing slash refers to the contents of a directory.
        """
        self._arrived.discard(path)
        if path.endswith("/"):
            self._arrived = {file for file in self._arrived if not file.startswith(path)}
        self._renew(path)

    def note_arrival(self, path: str) -> None:
        """Record that a file has arrived from another host.

        Earlier announcements of a deletion do not apply to this new file.
        """
        if self.announcements_for(path):
            self._arrived.add(path)

    def _renew(self, path: str) -> None:
        now = time.monotonic()
        # Reinsert the path so that the dict stays sorted by expiry time.
        self._announced.pop(path, None)
        while self._announced and self._announced[oldest := next(iter(self._announced))] < now:
            del self._announced[oldest]
        self._announced[path] = now + _ANNOUNCED_SECONDS

    def announcements_for(self, path: str) -> list[str]:
        """Return the unexpired deletion announcements that apply to `path`."""
        now, names = time.monotonic(), (path, *(f"{folder}/" for folder in ancestors(path)))
        return [name for name in names if self._announced.get(name, 0.0) >= now]

    def withdraw(self, path: str) -> None:
        """Cancel the deletion announcements for a path that a worker is writing again."""
        for name in self.announcements_for(path):
            del self._announced[name]

    def withdraw_below(self, folder: str) -> None:
        """Cancel the deletion announcements under a directory that is the target of a rename."""
        for name in [name for name in self._announced if name.startswith(f"{folder}/")]:
            del self._announced[name]

    def is_announced(self, path: str) -> bool:
        """Return whether a worker has announced the deletion of this path."""
        found = [] if path in self._arrived else self.announcements_for(path)
        for name in found:
            self._renew(name)
        return bool(found) or path.endswith(_OF_SQLITE)

    def settle(self, missing: Collection[str]) -> set[str]:
        """Return the paths in `missing` whose deletion no worker announced.

        The paths that must not be reported yet are stored in `unsettled`.
        """
        if missing and not (self.is_over or self._is_intact()):
            self.is_over = True
            self._on_lost()
        unannounced = {path for path in missing if not self.is_announced(path)}
        now = time.monotonic()
        if not self.unsettled:
            self._latest = now + _MOST_SETTLE_SECONDS
        if unannounced - self.unsettled:
            self._settled_at = min(now + _SETTLE_SECONDS, self._latest)
        self.unsettled = unannounced if now < self._settled_at else set()
        return unannounced
