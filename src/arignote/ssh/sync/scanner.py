"""Detect file changes in one copy of a synced directory, using inotify and cached metadata."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from functools import cache

from arignote.ssh.disk.listing import (
    CACHES,
    OURS,
    Entry,
    Listing,
    Type,
    entry_at,
    file_time_ns,
    identity,
    is_cache,
    is_gone,
    parent_of,
)
from arignote.ssh.disk.tree import Scan, Tree, names_in, unpacked
from arignote.ssh.disk.watch import Writes
from arignote.ssh.worker.scope import Scope, path_and_parents

_MOST_TICK_NS = 10_000_000
_MOST_LOOKS = 5


class Scanner:
    """Tracks the metadata of the files in a watched directory, starting from the listing `tree`.

    Args:
        scope: the paths to track. Other paths get no entry, so they never reach another host.
        followed: the inode of each symlink whose target's contents are listed in `tree`.
    """

    def __init__(
        self,
        watch: Writes,
        tree: Tree,
        scope: Scope | None = None,
        followed: Mapping[str, int] | None = None,
    ) -> None:
        self.watch, self.root, self._tree = watch, watch.root, tree
        self.scope, self._followed = scope or Scope(), dict(followed or {})
        self._listings: dict[str, Listing] = {}

    def get(self, path: str) -> Entry | None:
        """Return the cached metadata of `path`, or None if the path is unknown."""
        return self._listing(parent_of(path)).get(path)

    def set(self, path: str, entry: Entry | None) -> None:
        """Update the cached metadata of `path`, or remove it if `entry` is None."""
        if entry is None:
            self._listing(parent_of(path)).pop(path, None)
            return
        self._listing(parent_of(path))[path] = entry
        if entry.type == Type.FOLDER:
            self.watch.follow(f"{path}/")

    def is_behind_symlink(self, path: str) -> bool:
        """Return whether `path` was reached through a symlink, so its changes are not tracked."""
        for part in filter(
            self._followed.__contains__, path_and_parents(path) if self._followed else ()
        ):
            entry = entry_at(self.root, part)
            if entry and (entry.type, entry.inode) == (Type.SYMLINK, self._followed[part]):
                return True
            del self._followed[part]
        return False

    def differences(self, also: Iterable[str], written: Iterable[str]) -> dict[str, Entry | None]:
        """Return the current metadata of each path that has changed (None if it was deleted).

        Args:
            also: paths to check besides those that inotify reported. "" means all paths.
            written: more paths to check, which count as changed even if only their ctime differs.
        """
        events = dict.fromkeys(also, False) | self.watch.take() | dict.fromkeys(written, True)
        if not events:
            return {}
        for _ in range(_MOST_LOOKS):
            found = self._look_at(events, events)
            # If a path is missing, rescan with any new events, so a rename is not seen as a
            # deletion.
            if all(found.values()) or not (more := self.watch.take()):
                break
            events |= {path: wrote or events.get(path, False) for path, wrote in more.items()}
        else:
            found = self._look_at(events, events)
        # Wait for the next clock tick, since another write in this tick would not change the mtime.
        now = file_time_ns()
        fresh = {p: e.ctime_ns for p, e in found.items() if e and e.type == Type.FILE}
        if fresh := {p: t for p, t in fresh.items() if 0 <= t - now < _MOST_TICK_NS}:
            while file_time_ns() == now:
                time.sleep(0.0005)
            found |= {path: entry_at(self.root, path) or found[path] for path in fresh}
        return found

    def discover(self, paths: Iterable[str]) -> Listing:
        """Return metadata for the files at or under `paths` that are not tracked yet."""
        found = sorted(self._look_at(paths, {}).items())
        return {path: entry for path, entry in found if entry and self.get(path) is None}

    def names_of(self, inode: int) -> list[str]:
        """Return all known paths (hard links) of the file with this inode."""
        number = inode.to_bytes(8, "little")
        folders = {*self._listings, *(f for f, packed in self._tree.items() if number in packed)}
        entries = (item for folder in folders for item in self._listing(folder).items())
        return [path for path, entry in entries if entry.inode == inode]

    def _listing(self, folder: str) -> Listing:
        if folder not in self._listings:
            self._listings[folder] = unpacked(self._tree, [folder])
        return self._listings[folder]

    def _look_at(
        self, paths: Iterable[str], written: Mapping[str, bool]
    ) -> dict[str, Entry | None]:
        found: dict[str, Entry | None] = {}
        seen, waiting = set[str](), list(paths)

        @cache
        def state_of(folder: str) -> bool | None:
            """Return whether a directory exists, or None if it is a cache or inside a cache."""
            if not folder or not (above := state_of(parent_of(folder[:-1]))):
                return not folder or above
            entry = entry_at(self.root, folder[:-1])
            if entry is None and not is_gone(self.root / folder):
                return None
            exists = entry is not None and entry.type == Type.FOLDER
            return None if exists and is_cache(self.root / folder) else exists

        while waiting:
            if (path := waiting.pop()) in seen:
                continue
            seen.add(path)
            if not path:
                waiting += self._children("", exists=True)
                continue
            if not self.scope.reaches(path) or self.is_behind_symlink(path):
                continue
            name, above = path.rpartition("/")[2], state_of(parent_of(path))
            if above is None or name in CACHES or name.startswith(f"{OURS}-"):
                continue
            old, new = self.get(path), entry_at(self.root, path) if above else None
            is_folder = new is not None and new.type == Type.FOLDER
            if is_folder and state_of(f"{path}/") is None:
                continue
            if new and not (is_folder or self.scope.has(path)):
                continue
            if new is None and above and not is_gone(self.root / path):
                continue
            if is_folder or (old is not None and old.type == Type.FOLDER):
                waiting += self._children(f"{path}/", exists=is_folder)
            # Trust a write event even if the size and mtime are unchanged, as after `cp -p`.
            if identity(old) != identity(new) or (written.get(path) and old != new):
                found[path] = new
                # A new directory must be recorded before its contents.
                waiting += [parent_of(path)[:-1]] if new and self._lacks_parent(path) else []
        return found

    def _lacks_parent(self, path: str) -> bool:
        return "/" in path and self.get(parent_of(path)[:-1]) is None

    def _children(self, folder: str, *, exists: bool) -> list[str]:
        """Return the paths in a directory that may have changed."""
        if not exists:
            return list(self._listing(folder))
        self.watch.follow(folder)
        if not self.scope.covers(folder[:-1]):
            names = self.scope.names_in(self.root, folder)
            return [*self._listing(folder), *(folder + name for name in names)]
        subfolders: list[str] = []
        packed = Scan(self.root, is_filtered=False).pack(folder, subfolders)
        if folder not in self._listings and packed == self._tree.get(folder):
            return [subfolder[:-1] for subfolder in subfolders]
        return [*self._listing(folder), *(folder + name for name in names_in(packed))]
