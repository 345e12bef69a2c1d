"""Find the files that a worker has read here after another host had replaced them."""

from __future__ import annotations

from collections.abc import Iterable

from arignote.ssh.disk.listing import is_log
from arignote.ssh.sync.changes import Change
from arignote.ssh.sync.endpoint import Folder
from arignote.ssh.sync.fetching import Fetcher


class StaleReads:
    """That happens without a barrier between the two, or if this host keeps its own version."""

    def __init__(self, folder: Folder, fetcher: Fetcher) -> None:
        self._folder, self._fetcher = folder, fetcher
        self._newer: dict[str, Change] = {}
        """The latest version of another host, for each path at which we may show an older one."""
        self._named: set[str] = set()

    def find(self, arriving: Iterable[Change]) -> list[Change]:
        """Return the versions that a worker should have read; call this before they are applied."""
        folder = self._folder
        with folder.lock:
            for change in arriving:
                self._newer.pop(change.path, None)
                if change.is_file and not is_log(change.path):
                    self._newer[change.path] = change
            suspects = []
            for path, read_at in folder.disk.reads.take().items():
                if path not in self._newer:
                    continue
                newer, shown, entry = self._newer[path], folder.shown(path), folder.disk.get(path)
                if not (shown and entry) or shown.token == newer.token or path in self._named:
                    continue
                if shown.time < newer.time < read_at - folder.ahead_seconds:
                    suspects.append((shown, entry.size, newer))
        alike = {
            newer: shown
            for shown, size, newer in suspects
            if newer.entry and newer.entry.size == size
        }
        digests = self._fetcher.digests([*alike, *alike.values()]) if alike else {}
        found = []
        for shown, _, newer in suspects:
            self._newer.pop(newer.path, None)
            ours = digests.get(shown.token)
            if newer not in alike or digests.get(newer.token, ours) != ours:
                found.append(newer)
        self._named.update(one.path for one in found)
        return found
