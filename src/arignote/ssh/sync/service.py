"""An agent's service for one start of the workers: it answers them, and the launcher."""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from arignote.base.errors import shorten
from arignote.ssh.disk.listing import entry_at, is_cache, is_log, is_plain
from arignote.ssh.disk.tree import Tree, names_in
from arignote.ssh.rpc import Calls
from arignote.ssh.sync.absolute_writes import FirstPath
from arignote.ssh.sync.barriers import Barriers
from arignote.ssh.sync.changes import Change, change_in
from arignote.ssh.sync.endpoint import Folder
from arignote.ssh.sync.fetching import Fetcher
from arignote.ssh.sync.listing_order import in_order
from arignote.ssh.sync.serving import BUSY, GONE
from arignote.ssh.sync.stale import StaleReads

_SMALL_BYTES = 1 << 17
_MOST_SMALL_BYTES = 1 << 24
"""Small files travel at the barrier, up to this size together, for the sake of compiled readers."""
_IMPORTED = (".py", ".so")
"""Python's imports do not ask for a file either."""


class Service:
    """The methods in `for_workers` and `find` run in several threads at once.

    Args:
        ranks: the workers that use this folder.
        original: the path of the user's folder.
        orders: for the launcher's folders that have a mirror here, the launcher's trees.
    """

    def __init__(
        self,
        folder: Folder,
        calls: Calls,
        ranks: Sequence[int],
        original: str,
        orders: Mapping[str, Tree],
        first_path: FirstPath | None,
    ) -> None:
        self.folder, self._calls, self.first_path = folder, calls, first_path
        self._original, self._orders = original, orders
        self.fetcher = Fetcher(folder, calls)
        self._stale = StaleReads(folder, self.fetcher)
        self._barriers = Barriers(ranks)
        self._publishing, self._applying = threading.Lock(), threading.Lock()
        self._seen: dict[str, int] = {}
        """How many batches of each host we have applied."""
        self._urgent: set[str] = set()
        """The tokens that all workers of this host wait for before they leave a barrier."""
        self._elsewhere: list[str] = []
        """The files outside the folder that workers have written since the last barrier."""
        self._has_advised = False
        self.for_workers: dict[str, Callable[..., Any]] = {
            "enter": self._enter,
            "leave": self._leave,
            "fetch": self._fetch,
            "fetch_all": self._fetch_all,
            "before_move": self._before_move,
            "look_for": self._look_for,
            "note_elsewhere": lambda path: self._elsewhere.append(path),
            "order": self._order,
            "note_write": first_path.note if first_path else lambda **_: None,
        }

    def publish(self, passed: Mapping[str, int], *, is_thorough: bool = False) -> None:
        """Send this host's changes, and return when the launcher has them.

        Args:
            is_thorough: whether to look at all files, and not only at those that inotify names.
        """
        if self.first_path is not None:
            self.first_path.copy()
        with self.folder.lock:
            self.folder.refresh([""] if is_thorough or not self.folder.disk.is_complete else [])
            changes, self.folder.outbox = self.folder.outbox, []
            created, self.folder.created_blindly = self.folder.created_blindly, []
        if created:
            line = (
                f"has created {shorten(created)} with compiled code, before another host's version "
                "had arrived: if the script needs that one, call os.path.exists on it first"
            )
            self._calls.call("say", line=line)
        if changes:
            self._calls.call("publish", changes=changes, passed=passed)

    def pull(self, group: str, number: int, *, applies: bool = True) -> None:
        """Get the changes that other hosts have made before this barrier; all for no `group`."""
        batches = self._calls.call("pull", group=group, number=number, seen=dict(self._seen)).value
        with self._applying:
            # Another worker of this host may have asked at the same time.
            batches = [one for one in batches if one[1] >= self._seen.get(str(one[0]), 0)]
            changes = [change_in(fields) for _, _, some in batches for fields in some]
            if changes:
                with self.folder.lock:
                    self.folder.refresh()
            if stale := self._stale.find(changes):
                self._calls.call("stale", paths=[one.path for one in stale], host=stale[0].host)
            if changes and applies:
                with self.folder.lock:
                    self.folder.apply(changes)
            self._seen |= {str(host): index + 1 for host, index, _ in batches}

    def mention_elsewhere(self, below: str) -> None:
        """Let the launcher warn of files outside the folder, below this path, that others lack."""
        paths, self._elsewhere = self._elsewhere, []
        if found := [one for one in paths if one.startswith(below) and Path(one).is_file()]:
            self._calls.call("elsewhere", paths=found)

    def find(self, path: str) -> Change | bool | None:
        """Return this host's version of a file that another one lacks; True if it may not go."""
        if not is_plain(path):
            return entry_at(self.folder.root, path) is not None or None
        with self.folder.lock:
            self.folder.refresh([path])
            own, entry = self.folder.versions.own_at(path), entry_at(self.folder.root, path)
            if own is not None or entry is None:
                return None if own is None or self.folder.is_open(path) else own
            is_left_out = self.folder.shown(path) is None
        return (is_left_out and self._is_in_cache(path)) or None

    def _enter(self, group: str, members: list[int], rank: int) -> int | None:
        if self._barriers.is_local(members):
            return None
        with self._publishing:
            self.publish(self._barriers.passed())
            if not (self.folder.disk.is_complete or self._has_advised):
                self._has_advised = True
                self._calls.call("unwatched")
            return self._barriers.enter(group, members, rank)

    def _leave(self, group: str, number: int, has_trained: bool) -> None:
        self.pull(group, number)
        self.mention_elsewhere("/")
        with self.folder.lock:
            fresh, self.folder.fresh = self.folder.fresh, []
            room = _MOST_SMALL_BYTES
            for one in fresh:
                size = one.entry.size if one.entry else 0
                is_small = size <= min(_SMALL_BYTES, room) or one.path.endswith(_IMPORTED)
                if not (one.is_open or is_log(one.path)) and (is_small or not has_trained):
                    self._urgent.add(one.token)
                    room = max(room - size, 0)
            tokens = set(self._urgent)
        if tokens:
            self.fetcher.fetch(tokens, "looks")
            with self.folder.lock:
                self._urgent -= tokens

    def _fetch(self, target: str, how: str) -> None:
        with self.folder.lock:
            self.folder.refresh()
            version = self.folder.version_behind(target)
        if version is not None:
            self._fetch_version(version, how)

    def _fetch_version(self, version: Change, how: str) -> None:
        problems = self.fetcher.fetch([version.token], how)
        for path, problem in problems.items():
            if problem == BUSY and how != "looks":
                raise OSError(errno.EBUSY, f"another host keeps writing {path}: add a barrier")
            if problem not in (BUSY, GONE):
                raise OSError(errno.EIO, f"{path} cannot be fetched from its host: {problem}")

    def _fetch_all(self) -> None:
        self.fetcher.fetch([one.token for one in self._awaited_below("")], "looks")

    def _before_move(self, source: str, target: str) -> None:
        """No file would arrive for a placeholder that has left the folder, or lies in a cache."""
        if is_plain(target) and not self._is_in_cache(target):
            return
        for version in self._awaited_below(f"{source}/"):
            self._fetch_version(version, "reads")
        if left := self._awaited_below(f"{source}/"):
            raise OSError(errno.ENOENT, f"another host has removed {left[0].path}")

    def _awaited_below(self, start: str) -> list[Change]:
        with self.folder.lock:
            self.folder.refresh()
            return [one for one in self.folder.awaited.values() if f"{one.path}/".startswith(start)]

    def _is_in_cache(self, path: str) -> bool:
        return any(map(is_cache, (self.folder.root / path).parents[: path.count("/")]))

    def _look_for(self, path: str) -> bool:
        found = map(change_in, self._calls.call("look_for", path=path).value)
        with self._applying, self.folder.lock:
            # A version that we know has been removed here.
            self.folder.apply([one for one in found if self.folder.versions.is_new(one)])
            version = self.folder.shown(path)
        if version is not None:
            self._fetch_version(version, "reads")
        return version is not None

    def _order(self, original: str, folder: str, names: list[str]) -> list[str]:
        is_unchanged = True
        if original == self._original:
            with self.folder.lock:
                self.folder.refresh()
                is_unchanged = folder not in self.folder.changed_folders
            if is_unchanged and original not in self._orders:
                return names
        if is_unchanged and (packed := self._orders.get(original, {}).get(folder)):
            return in_order(names, names_in(packed))
        return list(self._calls.call("order", original=original, folder=folder, names=names).value)
