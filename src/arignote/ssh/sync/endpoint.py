"""One copy of the working folder: record this host's changes, and apply those of other hosts."""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from arignote.ssh.disk.listing import (
    Entry,
    Type,
    entry_at,
    has_only_folders_above,
    parent_of,
    stays_inside,
    why_it_stays,
)
from arignote.ssh.sync import journal
from arignote.ssh.sync.changes import FOLDER, START, Change, Versions, at_start
from arignote.ssh.sync.disk import Disk, identity, is_being_written
from arignote.ssh.sync.placeholders import Placeholders, move, remove_empty_folders
from arignote.ssh.worker.placeholders import is_placeholder


class Folder:
    """Callers hold `lock`.

    Args:
        host: the place of this disk in the order of the hosts.
        ahead_seconds: how far this host's clock is ahead of the launcher's.
        journal_file: that of a mirror; the user's own folder has none.

    Attributes:
        outbox: this host's changes that the launcher has not got yet.
        awaited: the versions that have a placeholder, by their paths.
        holding: for each token, the path that last had its contents here.
        displaced: the user's files that other hosts' changes have put away: for each new place,
            the version that it was.
        changed_folders: the folders in which a path has changed.
        fresh: the versions that have got a placeholder since the caller has emptied this list.
        created_blindly: likewise, the awaited paths at which compiled code has created a file.
    """

    def __init__(
        self,
        disk: Disk,
        placeholders: Placeholders,
        host: int,
        ahead_seconds: float,
        journal_file: Path | None,
    ) -> None:
        self.disk, self.root, self.placeholders = disk, disk.root, placeholders
        self.host, self.ahead_seconds, self._journal = host, ahead_seconds, journal_file
        self.lock = threading.RLock()
        self.versions = Versions(host, self.shown)
        self.outbox: list[Change] = []
        self.awaited: dict[str, Change] = {}
        self.holding: dict[str, str] = {}
        self.displaced: dict[Path, Change] = {}
        self.changed_folders: set[str] = set()
        self.fresh: list[Change] = []
        self.created_blindly: list[str] = []
        self._shown: dict[str, Change | None] = {}
        self._at_start: set[str] = set()
        """The changed paths that were there when the workers started."""
        self._awaiting: dict[str, set[str]] = {}
        """For each token, the paths that have had a placeholder for it."""
        self._by_target: dict[str, Change] = {}
        self._open: set[str] = set()
        """The files that are being written. inotify misses writes through a mapping."""
        self._lines: list[journal.Line] = []
        self._count = 0
        for version, entry, is_own in journal.read(journal_file) if journal_file else ():
            self._note(version, entry, is_own=is_own)
        self._lines.clear()
        self._received = {p for p, one in self._shown.items() if one and one.host != host}
        """If these are missing, the last agent or a power cut has removed them, and no worker."""

    def shown(self, path: str) -> Change | None:
        """Return the version that this disk has at a path."""
        if path in self._shown:
            return self._shown[path]
        entry = self.disk.get(path)
        return entry and at_start(path, entry)

    def refresh(self, also: Iterable[str] = ()) -> None:
        """Record what has changed on this disk; see `Disk.differences` for `also`."""
        found = self.disk.differences([*also, *self._open])
        self._adopt_writes(found)
        olds = {path: self.disk.get(path) for path in found}
        moved = {identity(old): self.shown(path) for path, old in olds.items() if old}
        for path, entry in sorted(found.items()):
            is_rewritten = identity(entry) == identity(olds[path])
            self._record(path, entry, None if is_rewritten else moved.get(identity(entry)))
        self._write_journal()

    def apply(self, changes: Sequence[Change]) -> None:
        """Make the changes of other hosts here, with placeholders for the files that we lack."""
        self.refresh(change.path for change in changes if change.token != FOLDER)
        for path in {change.path for change in changes if change.entry is not None}:
            # A worker that has opened a file for writing may not have flushed anything yet.
            entry = None if self.versions.own_at(path) else self.disk.get(path)
            if entry is not None and entry.type == Type.FILE and self.is_open(path):
                self._record(path, entry, None)
        arrived: dict[str, list[Change]] = defaultdict(list)
        for change in changes:
            is_new = self.versions.add(change)
            arrived[change.path] += [change] * is_new
        self.show({path: self.versions.choose(path, some) for path, some in arrived.items()})

    def show(self, wanted: Mapping[str, Change | None]) -> None:
        """Give each of these paths this version, as far as nothing is in the way."""
        paths = [p for p in sorted(wanted) if _token(wanted[p]) != _token(self.shown(p))]
        olds: dict[str, Path] = {}
        by_token: dict[str, Path] = {}
        with self._keeping_times(paths, wanted):
            for path in reversed(paths):
                old = self.shown(path)
                if old is not None and (place := self._take_away(old)) is not None:
                    olds[path] = place
                    by_token |= {} if path in self.awaited else {old.token: place}
                if old is not None and not os.path.lexists(self.root / path):
                    self._note(Change(path, None, ""), None, is_own=False)
            for version in filter(None, map(wanted.get, paths)):
                if self.shown(version.path) is None:
                    self._put(version, by_token.pop(version.token, None), olds)
        for place in olds.values():
            self._release(place)
        self._write_journal()

    def deliver(self, files: Mapping[str, Path]) -> None:
        """Replace the placeholders of these tokens by these files, which have arrived whole."""
        self.refresh()
        versions = self.awaiting(files)
        placed: dict[str, Path] = {}
        with self._keeping_times([one.path for one in versions], {}):
            for version in versions:
                path, source = version.path, files[version.token]
                entry = self.disk.get(path)
                if version.token in placed:
                    shutil.copy2(placed[version.token], source)
                move(source, self.root / path)
                placed[version.token] = self.root / path
                self._note(version, entry_at(self.root, path), is_own=False)
                if entry and (old := self.placeholders.take_old(entry.target)):
                    self._release(old)
        self._write_journal()

    def awaiting(self, tokens: Iterable[str]) -> list[Change]:
        """Return the versions with these tokens that have a placeholder."""
        found = ((one, self.awaited.get(p)) for one in tokens for p in self._awaiting.get(one, ()))
        return [version for token, version in found if version and version.token == token]

    def version_behind(self, target: str) -> Change | None:
        """Return the version for which a placeholder with this target stands."""
        return self._by_target.get(target)

    def path_of(self, token: str) -> str:
        """Return the path that last had these contents here; it is empty if none had."""
        return self.holding.get(token) or (token[len(START) :] if token.startswith(START) else "")

    def close(self) -> None:
        """Stop watching, and remove the placeholders."""
        with suppress(OSError):
            self.refresh()
        self.disk.close()
        self.placeholders.close(self.awaited)

    def _record(self, path: str, entry: Entry | None, moved: Change | None) -> None:
        if entry is None and path in self._received:
            self._note(Change(path, None, ""), None, is_own=False)
            return
        self._count += 1
        token, real, is_open, is_private = f"{self.host}.{self._count}", entry, False, False
        if entry is None or entry.type == Type.FOLDER:
            token = "" if entry is None else FOLDER
        elif is_placeholder(entry.target):
            if (moved := self._by_target.get(entry.target)) is None:
                return  # Another run in this folder awaits a file.
            token, real = moved.token, moved.entry
        elif moved is not None and entry.type == Type.FILE:
            token = moved.token
        if entry is not None and real is not None:
            with self.disk.reads.ignoring(path):
                is_private = bool(why_it_stays(self.root, path, real)) if real is entry else False
            is_open = entry.type == Type.FILE and self.is_open(path)
        if is_private and token.startswith(f"{self.host}."):
            # No other host may guess this token, and so have the file removed or renamed.
            token += f".{os.urandom(8).hex()}"
        made_at = (entry.ctime_ns / 1e9 if entry else time.time()) - self.ahead_seconds
        change = Change(path, real, token, _token(self.shown(path)), self.host, self._count)
        change = change._replace(time=made_at, is_open=is_open, is_private=is_private)
        self._note(change, entry, is_own=True)

    def _note(self, version: Change, entry: Entry | None, *, is_own: bool) -> None:
        """Take note that the disk has `entry` for this version, or for this removal."""
        path = version.path
        if path not in self._shown and self.disk.get(path) is not None:
            self._at_start.add(path)
        if is_own:
            self.versions.add(version)
            self.outbox.append(version)
            self._count = max(self._count, version.number)
        self._shown[path] = version if version.entry else None
        self.disk.set(path, entry)
        self.changed_folders.add(parent_of(path))
        self.awaited.pop(path, None)
        self._open.discard(path)
        if entry is not None and is_placeholder(entry.target):
            self.awaited[path] = self._by_target[entry.target] = version
            self._awaiting.setdefault(version.token, set()).add(path)
        elif version.is_file:
            self.holding[version.token] = path
            self._open |= {path} if is_own and version.is_open else set()
        self._lines.append((version, entry, is_own))

    def is_open(self, path: str) -> bool:
        """Return whether a process is writing this file now."""
        with self.disk.reads.ignoring(path), suppress(OSError):  # noqa: SIM117
            with (self.root / path).open("rb", 0) as file:
                return is_being_written(file.fileno())
        return False

    def _write_journal(self) -> None:
        lines, self._lines = self._lines, []
        if lines and self._journal is not None:
            journal.append(self._journal, lines)

    def _adopt_writes(self, found: dict[str, Entry | None]) -> None:
        """Compiled code writes through a placeholder, so its file must take that link's place."""
        if self.awaited and (targets := {str(one) for one in self.placeholders.targets.iterdir()}):
            # The script may have renamed the link since.
            entries = {path: self.disk.get(path) for path in self.awaited} | found
            for path, entry in entries.items():
                if entry is not None and entry.target in targets:
                    move(Path(entry.target), self.root / path)
                    targets.remove(entry.target)
                    found[path] = entry_at(self.root, path)
                    self.created_blindly.append(path)

    def _take_away(self, old: Change) -> Path | None:
        """Free a path; return where its last whole version now is."""
        path, entry = self.root / old.path, self.disk.get(old.path)
        if entry is None or not has_only_folders_above(self.root, old.path):
            return None
        if entry.type == Type.FOLDER:
            # What the other host could not see stays, and so does its folder.
            with suppress(OSError):
                path.rmdir()
            return None
        if is_placeholder(entry.target):
            path.unlink(missing_ok=True)
            return self.placeholders.take_old(entry.target)
        # What a worker has written and another one removes is gone, as on one disk.
        is_own = old.host == self.host and (
            old.path in self._at_start or self.versions.is_alive(old)
        )
        place = self.placeholders.put_away(old.path)
        if self._journal is None and (is_own or old.token.startswith(START)):
            self.displaced[place] = old
        return place

    def _put(self, version: Change, contents: Path | None, olds: dict[str, Path]) -> None:
        path, entry = version.path, version.entry
        assert entry is not None
        is_foreign_link = entry.type == Type.LINK and not stays_inside(path, entry.target)
        if is_foreign_link or (version.is_private and self._journal is not None):
            return
        if not has_only_folders_above(self.root, path) or not self._make_parents(path):
            return
        whole = self.root / path
        if os.path.lexists(whole):
            return
        held = self.shown(self.path_of(version.token))
        if entry.type == Type.FOLDER:
            whole.mkdir()
        elif entry.type == Type.LINK:
            whole.symlink_to(entry.target)
        elif contents is not None:
            move(contents, whole)
            self.displaced.pop(contents, None)
        elif held and held.token == version.token and held.path not in self.awaited:
            # Another host has renamed a file that this one keeps as its own, and may rewrite.
            shutil.copy2(self.root / held.path, copy := self.placeholders.new_file())
            move(copy, whole)
        else:
            old = olds.get(path)
            is_there = old is not None and os.path.lexists(old) and self._journal is None
            self.placeholders.create(path, entry, olds.pop(path) if is_there else None)
            self.fresh.append(version)
        self._note(version, entry_at(self.root, path), is_own=False)

    def _make_parents(self, path: str) -> bool:
        """Create the folders above a path; return False if it would lie in a cache."""
        if not (parent := parent_of(path)[:-1]):
            return True
        if not os.path.lexists(self.root / parent):
            if not self._make_parents(parent):
                return False
            (self.root / parent).mkdir()
            entry = entry_at(self.root, parent)
            self._note(Change(parent, entry, FOLDER, host=self.host), entry, is_own=False)
        return self.disk.get(parent) is not None

    def _release(self, place: Path) -> None:
        """No placeholder needs this old version, so it only stays if it was the user's."""
        if place not in self.displaced:
            place.unlink(missing_ok=True)
            remove_empty_folders(place.parent)

    @contextmanager
    def _keeping_times(
        self, paths: Sequence[str], wanted: Mapping[str, Change | None]
    ) -> Iterator[None]:
        """The Trainer deletes the oldest checkpoint, so a late change must not renew its folder."""
        times: dict[str, int] = defaultdict(int)
        for folder in {parent_of(path)[:-1] for path in paths} - {""}:
            # Python's imports notice a new module by the time of its folder, so it must differ.
            times[folder] = (entry.mtime_ns + 1000) if (entry := entry_at(self.root, folder)) else 0
        for path in paths:
            if (version := wanted.get(path)) is not None and version.entry is not None:
                folder = path if version.token == FOLDER else parent_of(path)[:-1]
                times[folder] = max(times[folder], version.entry.mtime_ns)
        yield
        for folder, time_ns in times.items():
            if folder and time_ns and has_only_folders_above(self.root, f"{folder}/"):
                with suppress(OSError):
                    os.utime(self.root / folder, ns=(time_ns, time_ns))


def _token(version: Change | None) -> str:
    return "" if version is None else version.token
