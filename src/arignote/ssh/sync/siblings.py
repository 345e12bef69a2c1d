"""Sync files whose names start with a path argument, such as `run.json` for `run`, on demand.

Scripts add suffixes to output paths, but a *sibling* such as `run notes.txt` may be private. So
the launcher's scanner starts with no siblings, and only adds one in these cases:

    a worker writes it from Python      it is synced like a path argument from then on (`claim`)
    another host looks for a path       that host gets a placeholder (`answer`), and may fetch it
    another host has written a path     it is copied back to the local host (`take`)

A file that is added to the scanner this way is treated as if it had existed from the start.
"""

from __future__ import annotations

import os
import threading
from collections import defaultdict
from collections.abc import Collection, Iterator
from pathlib import Path

from arignote.base.errors import quantity
from arignote.ssh.console import with_tilde
from arignote.ssh.disk import privacy
from arignote.ssh.disk.changes import HOME, Change
from arignote.ssh.disk.listing import (
    Type,
    entry_at,
    file_time_ns,
    has_only_folders_above,
    is_log,
    is_plain,
    parent_of,
    stays_in_scope,
)
from arignote.ssh.disk.original import Original
from arignote.ssh.files.outside_roots import OutsideScan, measure, siblings_in, written_at
from arignote.ssh.sync.broker import Broker
from arignote.ssh.sync.notices import Notices
from arignote.ssh.worker.protocol import Access
from arignote.ssh.worker.scope import Scope, path_and_parents

_MOST_SYMLINKS = 8
_MOST_IN_FOLDER, _MOST_NAMED = 3, 20


class Siblings:
    """Shares files whose names start with a path argument (siblings) on demand. Thread-safe.

    Attributes:
        unseen: the content ids of the user's files that a host replaced without having seen them.
    """

    def __init__(
        self,
        broker: Broker,
        original: Original,
        notices: Notices,
        most_gb: float,
        has_missed: threading.Event,
    ) -> None:
        self._broker, self._home, self._notices = broker, broker.home, notices
        self._root, self._all, self._known = (
            original.root,
            original.scope,
            broker.home.scanner.scope,
        )
        self._most_gb, self._has_missed = most_gb, has_missed
        self._mirrors = range(HOME + 1, len(broker.tasks))
        self._fits: dict[str, bool] = {}
        self._sent: dict[int, set[str]] = defaultdict(set)
        self._delivered: set[tuple[int, str]] = set()
        self._begun_ns = file_time_ns()
        self.unseen: set[str] = set()

    def may_arrive(self, path: str) -> bool:
        """Return whether `path` is missing locally but could still arrive from a remote host."""
        return self._all.covers(path) and not os.path.lexists(self._root / path)

    def answer(self, disk: int, path: str, access: Access) -> set[str]:
        """Reveal the files that a remote worker is looking for, and return the new paths."""
        if not self._all.reaches(path) or self._known.covers(path):
            return set()
        if (sibling := self._all.sibling_of(path)) and (why := self._why_never_copied(path)):
            advice = (
                "Use --copy to upload the symlink's target." if why == privacy.LEADS_OUTSIDE else ""
            )
            self._notices.not_copied(disk, sibling, why, advice)
            self._has_missed.set()
            return set()
        paths = [path, *self._below(path, access)]
        return {shown for one in paths for shown in self.show(one)}

    def show(self, path: str, symlinks: int = _MOST_SYMLINKS) -> list[str]:
        """Tell the remote hosts that `path` exists, and return the paths that are new to them."""
        if not self._is_hidden(path) or self._known.has(path):
            return []
        with self._broker.changed:
            parts = [
                p
                for p in path_and_parents(path)
                if self._all.sibling_of(p) and not self._known.has(p)
            ]
            found = []
            for part in parts:
                self._known.add(part, or_below=False)
            for part in self._targets(path) if symlinks else ():
                found += self.show(part, symlinks - 1)
            return found + self._discover(parts)

    def take(self, change: Change) -> Change:
        """Start tracking a file that a remote host wrote without announcing it.

        Return the change, adjusted so that it replaces a local file that the host could not see.
        """
        if change.entry and self._is_hidden(change.path):
            is_new = change.path in self.show(change.path)
            old = self._home.version_at(change.path)
            # The host may know the name but not the data, so a shell's `>>` starts from an empty
            # file.
            if old.is_file and change.path not in self._sent.get(change.disk, ()):
                self.unseen.add(old.content_id)
            if old.is_file and is_new:
                # On a shared file system, the write would have replaced that file.
                return change._replace(base=old.content_id, has_read_base=True)
        return change

    def claim(self, path: str) -> list[str]:
        """Start syncing a path that a worker is about to write, and return the claimed paths."""
        sibling = self._all.sibling_of(path)
        if not is_plain(path) or not sibling or self._why_never_copied(path):
            return []
        named = [one for one in dict.fromkeys([sibling, path]) if self._is_small(one)][:1]
        with self._broker.changed:
            self.show(path)
            for top in (one for one in named if not self._known.covers(one)):
                self._home.refresh()
                shown = [p for p in self._broker.heads if p.startswith(f"{top}/")]
                # Do not upload the old version, which is about to be overwritten.
                for disk in self._mirrors if self._home.version_at(path).is_file else ():
                    self._broker.non_worker_files.defer(disk, path, "")
                self._known.add(top, or_below=True)
                self._assign(shown)
                for version in map(self._home.version_at, [*shown, *self._discover([top])]):
                    for disk in (
                        self._mirrors if version.path != path and not version.is_lazy else ()
                    ):
                        self.note_sent(disk, version)
        return named

    def note_sent(self, disk: int, version: Change) -> None:
        """Record that the contents of a file version are sent to a remote host."""
        self._delivered.add((disk, version.content_id))
        is_users = version.is_file and not (version.by_worker or version.is_private)
        if is_users and self._all.sibling_of(version.path):
            self._sent[disk].add(version.path)

    def withheld(self, disk: int) -> Iterator[Path]:
        """Yield the paths next to a path argument that changed but were never sent to a host."""

        def is_missing(path: str) -> bool:
            with self._broker.changed:
                head, version = self._broker.heads.get(path), self._home.version_at(path)
            is_own = head is not None and head.disk == disk
            return not (is_own or (disk, version.content_id) in self._delivered)

        siblings = {str(self._root / p): p for p in siblings_in(self._root, self._all)}
        for whole, files in written_at(list(siblings), self._begun_ns).items():
            paths = (f"{siblings[whole]}/{file}".rstrip("/") for file in files)
            # A log changes during every run, for example if the user pipes our output to `tee`.
            if any(self._is_hidden(p) and not is_log(p) and is_missing(p) for p in paths):
                yield Path(whole)

    def lines(self) -> Iterator[str]:
        """Yield a message for each host that received files the user did not pass explicitly."""
        while self._sent:
            disk, paths = self._sent.popitem()
            groups, names = defaultdict(list), []
            for path in sorted(paths):
                groups[self._all.sibling_of(path)].append(with_tilde(self._root / path))
            for sibling, some in groups.items():
                whole = f"{quantity(len(some), 'file')} in {with_tilde(self._root / sibling)}"
                names += some if len(some) <= _MOST_IN_FOLDER else [whole]
            more = f" and {len(names) - _MOST_NAMED:,} more" if len(names) > _MOST_NAMED else ""
            host, shown = self._notices.name_of(disk), ", ".join(names[:_MOST_NAMED])
            yield f"in addition to the paths that you passed, {host} also received {shown}{more}"

    def _is_hidden(self, path: str) -> bool:
        is_sibling = self._all.sibling_of(path) and not self._known.covers(path)
        return bool(is_sibling and is_plain(path) and not self._why_never_copied(path))

    def _why_never_copied(self, path: str) -> str:
        sibling = self._all.sibling_of(path)
        if self._known.has(sibling) or not (entry := entry_at(self._root, sibling)):
            return ""
        if entry.type == Type.SYMLINK and not stays_in_scope(sibling, entry.target, self._all):
            return privacy.LEADS_OUTSIDE
        return privacy.why_never_copied(self._root / sibling)

    def _below(self, path: str, access: Access) -> Iterator[str]:
        """Yield the paths under a directory that must be revealed to list, move or delete it."""
        is_moved = access is Access.MOVE and bool(self._all.sibling_of(path))
        folder = path and f"{path}/"
        if (is_moved or access is Access.LIST) and has_only_folders_above(self._root, folder):
            for name in self._all.names_in(self._root, folder):
                yield folder + name
                if is_moved and self._is_hidden(folder + name):
                    yield from self._below(folder + name, access)

    def _targets(self, path: str) -> Iterator[str]:
        """Yield the paths that `path` leads to through each symlink among its components."""
        for part in filter(self._all.sibling_of, path_and_parents(path)):
            if (entry := entry_at(self._root, part)) and entry.type == Type.SYMLINK:
                yield os.path.normpath(parent_of(part) + entry.target + path[len(part) :])

    def _is_small(self, path: str) -> bool:
        """Return whether `path` is within the size limit, and warn once if it is not."""
        if path not in self._fits:
            scan = OutsideScan(self._root, Scope([path]))
            is_folder = (entry := entry_at(self._root, path)) and entry.type == Type.FOLDER
            measured = is_folder and measure(scan, self._most_gb, allows_lazy=True, seconds=0)
            self._fits[path] = not measured or measured.tree is not None
            for disk in () if self._fits[path] else self._mirrors:
                self._notices.deferred(
                    disk, f"{path}/*", "the directory is larger than launch.copy_gb"
                )
        return self._fits[path]

    def _discover(self, paths: Collection[str]) -> list[str]:
        home, found = self._home, self._home.scanner.discover(paths)
        unfinished = [
            p for p, entry in found.items() if entry.type == Type.FILE and home.is_open(p)
        ]
        for path in unfinished:
            del found[path]
        for path, entry in found.items():
            home.scanner.set(path, entry)
        self._assign(found)
        home.refresh(unfinished)
        return list(found)

    def _assign(self, paths: Collection[str]) -> None:
        for path in paths:
            for disk in self._mirrors:
                self._broker.assign(disk, path)
        self._broker.changed.notify_all()
