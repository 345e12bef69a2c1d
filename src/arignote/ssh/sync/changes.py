"""The versions of each path, and the one that a host shows. Nothing here touches a file."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from arignote.ssh.disk.listing import Entry, Type

FOLDER = "folder"
"""The token of all folders."""
START = "start:"
"""The token of a file that was there when the workers started is its path behind this text."""
AT_START = -1
"""The `host` of such a file."""


class Change(NamedTuple):
    """What a host has done to a path. If it was no removal, it is a *version* of that path."""

    path: str
    entry: Entry | None
    """It is None for a removal."""
    token: str
    """Names the contents, and so stays with a file that is renamed."""
    replaces: str = ""
    """The token of what the host has seen at this path before. Only that is taken away."""
    host: int = AT_START
    """The place of its disk in the order of the hosts."""
    number: int = 0
    """Counts the changes of that host."""
    time: float = 0.0
    """When it was made, by the launcher's clock."""
    is_open: bool = False
    """Whether a process was still writing the file."""
    is_private: bool = False
    """Whether it must not reach a mirror."""

    @property
    def is_file(self) -> bool:
        """Whether it has contents that can be fetched."""
        return self.entry is not None and self.entry.type == Type.FILE


def change_in(fields: Sequence[Any]) -> Change:
    """Return the change that has become this JSON."""
    path, entry, *rest = fields
    return Change(path, entry and Entry(*entry), *rest)


def at_start(path: str, entry: Entry) -> Change:
    """Return the version that all hosts had when the workers started."""
    return Change(path, entry, FOLDER if entry.type == Type.FOLDER else START + path)


def writer_of(version: Change) -> int:
    """Return the host that has written a version's contents, which another may have renamed."""
    number = version.token.partition(".")[0]
    return int(number) if number.isdigit() else version.host


class Versions:
    """For each path that has changed, the versions that nobody has replaced or removed.

    Args:
        own: this host.
        shown: returns the version that this host's disk has at a path.
    """

    def __init__(self, own: int, shown: Callable[[str], Change | None]) -> None:
        self._own, self._shown = own, shown
        self.living: dict[str, dict[int, Change]] = {}
        """By path and by host."""
        self._overwritten: dict[str, dict[int, Change]] = {}
        """The versions that their hosts keep, although another host has written over them."""
        self._numbers: dict[tuple[str, int], int] = {}

    def add(self, change: Change) -> bool:
        """Take note of a change of any host; return whether it is that host's latest."""
        path = change.path
        if path not in self.living:
            first = self._shown(path)
            self.living[path] = {} if first is None else {first.host: first}
        living = self.living[path]
        is_new = self.is_new(change)
        overwritten = self._overwritten.setdefault(path, {})
        for host, version in list(living.items()):
            if host == change.host or version.token != change.replaces:
                continue
            # A folder only takes the place of a file that has been removed.
            is_kept = change.entry is not None and FOLDER not in (change.token, version.token)
            if is_kept and host != AT_START:
                overwritten[host] = version
            if not (is_kept and host == self._own):
                del living[host]
        if is_new:
            self._numbers[path, change.host] = change.number
            overwritten.pop(change.host, None)
            living.pop(change.host, None)
            if change.entry is not None:
                living[change.host] = change
            else:
                overwritten.clear()
        return is_new

    def is_new(self, change: Change) -> bool:
        """Return whether we lack a change. An `open` may have asked for it, or a later one."""
        return change.number > self._numbers.get((change.path, change.host), 0)

    def choose(self, path: str, arrived: Iterable[Change]) -> Change | None:
        """Return what this host shows at a path, now that these changes of it have arrived."""
        living, shown = self.living[path], self._shown(path)
        # If the version of the start is alive, the other host has never seen it.
        if kept := living.get(self._own) or living.get(AT_START):
            return kept
        fresh = [one for one in arrived if living.get(one.host) is one]
        if fresh:
            return min(fresh, key=lambda one: one.host)
        return shown if shown and self.is_alive(shown) else None

    def is_alive(self, version: Change) -> bool:
        """Return whether no host has replaced or removed a version."""
        return any(one.token == version.token for one in self.living[version.path].values())

    def own_at(self, path: str) -> Change | None:
        """Return this host's version of a path, if it is alive."""
        return self.living.get(path, {}).get(self._own)

    def rivals(self, path: str) -> list[Change]:
        """Return the versions of which the user's folder gets one in the end, that one first."""
        living, own = self.living[path], self.own_at(path)
        first = min(living, default=AT_START)
        earlier = {host: one for host, one in self._overwritten[path].items() if host < first}
        versions = sorted((earlier | living).values(), key=lambda one: one.host)
        # Nothing replaces a secret of the user, which the first host has never seen.
        return sorted(versions, key=lambda one: not (one.is_private and one is own))
