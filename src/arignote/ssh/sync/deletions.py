"""Tell a worker's deletions in a mirror from those of somebody who clears the cache.

A worker announces each deletion, which the other disks then follow at once. Any other one waits
until the deletions have paused. If the mirror's own records are gone by then, the host counts as
lost, and nothing is reported. Otherwise the launcher hears that the deletion was unannounced, and
destroys nothing for it (`broker.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection

from arignote.ssh.disk.listing import ancestors

_SETTLE_SECONDS = 0.5
_MOST_SETTLE_SECONDS = 5.0
_OF_SQLITE = ("-wal", "-shm", "-journal")
"""SQLite deletes these itself. One that came back would be replayed into a newer database."""
_ANNOUNCED_SECONDS = 10.0
"""An announcement ends so long after its last use, since its deletion may have failed."""


class Deletions:
    """Callers hold the endpoint's lock.

    Args:
        is_intact: returns whether the mirror and its records still exist.
        on_lost: is called once if they do not.

    Attributes:
        unsettled: the missing paths that are not reported yet.
        is_over: whether nothing more may be recorded, since the mirror is lost or closed.
    """

    def __init__(self, is_intact: Callable[[], bool], on_lost: Callable[[], None]) -> None:
        self._is_intact, self._on_lost = is_intact, on_lost
        self._announced: dict[str, float] = {}
        """When each announcement ends. One for all that lies below a folder ends with a slash."""
        self._arrived: set[str] = set()
        """The files that have come from another host since an announcement of their paths."""
        self._settled_at = self._latest = 0.0
        self.unsettled: set[str] = set()
        self.is_over = False

    def announce(self, path: str) -> None:
        """A worker is about to delete or rename this path, or what lies below `folder/`."""
        self._arrived.discard(path)
        if path.endswith("/"):
            self._arrived = {file for file in self._arrived if not file.startswith(path)}
        self._renew(path)

    def note_arrival(self, path: str) -> None:
        """Another host's file has come, which no earlier announcement can have meant."""
        if self.announcements_for(path):
            self._arrived.add(path)

    def _renew(self, path: str) -> None:
        now = time.monotonic()
        self._announced.pop(path, None)
        while self._announced and self._announced[oldest := next(iter(self._announced))] < now:
            del self._announced[oldest]
        self._announced[path] = now + _ANNOUNCED_SECONDS

    def announcements_for(self, path: str) -> list[str]:
        """Return the announcements that cover a path."""
        now, names = time.monotonic(), (path, *(f"{folder}/" for folder in ancestors(path)))
        return [name for name in names if self._announced.get(name, 0.0) >= now]

    def withdraw(self, path: str) -> None:
        """A worker writes this path again, so its next deletion needs a new announcement."""
        for name in self.announcements_for(path):
            del self._announced[name]

    def withdraw_below(self, folder: str) -> None:
        """A worker renames a folder to this path, so all that will lie below it is new."""
        for name in [name for name in self._announced if name.startswith(f"{folder}/")]:
            del self._announced[name]

    def is_announced(self, path: str) -> bool:
        """Return whether a worker has announced the deletion of this path."""
        found = [] if path in self._arrived else self.announcements_for(path)
        for name in found:
            self._renew(name)
        return bool(found) or path.endswith(_OF_SQLITE)

    def settle(self, missing: Collection[str]) -> set[str]:
        """Take the paths that are missing now and were not renamed; return the unannounced ones.

        Those of them that must still wait are in `unsettled`.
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
