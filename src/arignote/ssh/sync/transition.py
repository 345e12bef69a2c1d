"""Apply file changes from other hosts to this host's directory, using one rename per file.

Other programs may use the directory at any time. We therefore swap the new file with the old file
first and inspect the old file afterward. If it has changed or is open, we swap it back.
"""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk.backups import Aside, remove_empty_folders
from arignote.ssh.disk.changes import FOLDER, HOME, START, Change, Problem, ProblemKind
from arignote.ssh.disk.lazy import LARGE_BYTES
from arignote.ssh.disk.listing import (
    Entry,
    Type,
    ancestors,
    entry_at,
    has_only_folders_above,
    identity,
    is_same,
    stays_inside,
)
from arignote.ssh.disk.staging import beside, hard_link_or_copy, swap
from arignote.ssh.disk.writers import is_being_written
from arignote.ssh.rpc.interfaces import text_of
from arignote.ssh.sync.contents import Contents
from arignote.ssh.sync.endpoint import Endpoint
from arignote.ssh.sync.times import keeping_times
from arignote.ssh.worker.placeholders import is_placeholder, name_for

_QUIET_SECONDS = 0.1
"""New files wait until nearby deletions pause this long, because they would make `rm -r` fail."""
_MOST_QUIET_SECONDS = 5.0
_RACES = (FileNotFoundError, FileExistsError, NotADirectoryError, IsADirectoryError)


class Transition:
    """Applies incoming changes to a directory, and backs up replaced files when necessary.

    Attributes:
        arrived: for each path that another host changed, the barrier count of that change.
        in_use: the directories that a worker is about to write into, and until when to keep them.
    """

    def __init__(self, endpoint: Endpoint, contents: Contents, aside: Aside, label: str) -> None:
        self._endpoint, self._contents, self._root = endpoint, contents, endpoint.root
        self.aside, self._label, self._staging = aside, label, contents.staging
        self.arrived: dict[str, int] = {}
        self.in_use: dict[str, float] = {}
        self._deferred_at: dict[str, float] = {}
        self._spared: set[str] = set()
        """The content ids of files removed by a remote deletion that no worker announced."""

    def apply(
        self, changes: Sequence[Change], seen: int, kept: Collection[str] | None
    ) -> dict[str, Problem]:
        """Apply the changes, and return the reason for each path that could not be updated.

        Args:
            seen: how many of this host's changes the broker had processed when it chose `changes`.
            kept: the content ids to back up if replaced; None if only placeholders are replaced.
        """
        endpoint, wanted = self._endpoint, list(changes)
        with endpoint.lock:
            endpoint.refresh(change.path for change in wanted if change.content_id != FOLDER)
            wanted = [change for change in wanted if not self._has(change)]
            problems = {c.path: why for c in wanted if (why := self._why_not(c, seen))}
            delayed = (c for c in wanted if c.entry and problems.get(c.path) == ProblemKind.LATER)
            if any(c.size >= LARGE_BYTES or not endpoint.scanner.get(c.path) for c in delayed):
                # Postpone the whole batch, so that no marker file or deletion overtakes an earlier
                # file.
                return {change.path: ProblemKind.LATER for change in wanted} | problems
            wanted = [change for change in wanted if change.path not in problems]
            try:
                with keeping_times(self._root, wanted):
                    self._apply(wanted, problems, set(kept or ()))
            finally:
                endpoint.watch.forget_moves({change.path for change in wanted})
            if kept is not None:
                self.release(set(kept))
            endpoint.save_journal()
        return problems

    def release(self, kept: Collection[str]) -> None:
        """Delete the backups of replaced files, unless they are in `kept` or hold user data."""
        for key, (_, version) in list(self._contents.displaced.items()):
            if key not in kept and not self.is_users(version):
                self.delete_displaced(key)

    def delete_displaced(self, content_id: str) -> None:
        """Delete the backup of a replaced file."""
        location, _ = self._contents.displaced.pop(content_id)
        location.unlink(missing_ok=True)
        remove_empty_folders(location.parent)

    def spare(self, path: str) -> None:
        """Back up a preexisting file before a local worker replaces or deletes it."""
        with self._endpoint.lock:
            self._endpoint.discover(path)
            old = self._endpoint.current(path)
        key = old.content_id
        if old.is_file and self._is_from_before(old) and key not in self._contents.displaced:
            copy = self._staging.new_path()
            try:
                shutil.copy2(self._root / path, copy)
                with self._endpoint.lock:
                    location = self.aside.keep(copy, f"{self._label}/{path}")
                    self._contents.displaced[key] = location, old
            except OSError:
                # Skip the backup, since the worker's own file needs the disk space more.
                copy.unlink(missing_ok=True)

    def make_parents(self, path: str) -> bool:
        """Create the parent directories. Return False if a symlink, file or cache is in the way."""
        if not has_only_folders_above(self._root, path):
            return False
        for folder in reversed(list(ancestors(path))):
            if self._endpoint.scanner.get(folder) is None:
                try:
                    (self._root / folder).mkdir()
                except FileExistsError:
                    self._endpoint.refresh([folder])
                    if self._endpoint.scanner.get(folder) is None:
                        return False
                else:
                    entry = entry_at(self._root, folder)
                    self._endpoint.note(Change(folder, entry, FOLDER), entry)
        return True

    def _has(self, change: Change) -> bool:
        is_fetched = change.path in self._endpoint.lazy and not change.is_lazy
        return (
            self._endpoint.version_at(change.path).content_id == change.content_id
            and not is_fetched
        )

    def _why_not(self, change: Change, seen: int) -> Problem:
        endpoint, path, now = self._endpoint, change.path, time.monotonic()
        if endpoint.is_open(path) or path in endpoint.watch.incomplete:
            if path not in endpoint.watch.incomplete:
                endpoint.blocked.add(path)
            return ProblemKind.OPEN
        is_unrecorded = path in endpoint.unfinished or path in endpoint.unsettled
        if endpoint.changed_at.get(path, 0) > seen or is_unrecorded:
            # The broker has not seen this host's latest change. Applying its decision could destroy
            # that version, so wait until the change has been reported.
            return ProblemKind.LATER
        if not change.entry:
            return ProblemKind.LATER if self.in_use.get(path, 0) > now else ""
        if change.entry.type == Type.SYMLINK and not stays_inside(path, change.entry.target):
            return ProblemKind.OBSTRUCTED
        deleted_at = endpoint.deleted_in.get(top := path.partition("/")[0], 0)
        is_early = now - deleted_at < _QUIET_SECONDS and endpoint.scanner.get(path) is None
        if is_early and now - self._deferred_at.setdefault(top, now) < _MOST_QUIET_SECONDS:
            return ProblemKind.LATER
        return ""

    def _apply(self, changes: list[Change], problems: dict[str, Problem], kept: set[str]) -> None:
        versions = [change for change in changes if change.entry]
        removals = sorted((change for change in changes if not change.entry), reverse=True)
        files = {version.path for version in versions if version.content_id != FOLDER}
        leaving = {self._root / change.path for change in changes}
        # Prepare all new files before removing any, since a renamed file is read from its old path.
        ready: dict[str, Path] = {}
        try:
            for version in versions:
                ready[version.path] = self._prepare(version, leaving)
        except OSError as error:
            problems |= {change.path: _problem(error) for change in changes}
            for version in versions[: len(ready)]:
                self._unprepare(version, ready[version.path])
            return
        # A reader may look at any moment, so files appear in the order in which they were written,
        # and deletions come last: an old checkpoint is removed after the new one arrives. The
        # exception is a directory that becomes a file, which is emptied first. A failed version
        # blocks all later changes, unless its path is obstructed, which may last for the whole run.
        in_the_way = [change for change in removals if not files.isdisjoint(ancestors(change.path))]
        folders = sorted(version for version in versions if version.content_id == FOLDER)
        in_order = sorted((v for v in versions if v.path in files), key=lambda v: v.time)
        stop: Problem = ""
        for change in dict.fromkeys([*in_the_way, *folders, *in_order, *removals]):
            try:
                new = ready.get(change.path) or self._staging.new_path()
                why = stop or self._change(change, new, kept, problems)
            except OSError as error:
                why = _problem(error)
            if why:
                problems[change.path] = why
            if why and change.entry:
                self._unprepare(change, ready[change.path])
                stop = "" if why == ProblemKind.OBSTRUCTED else why
        for version in versions:
            # A file that was only renamed needs no backup.
            if version.path not in problems and version.content_id in self._contents.displaced:
                self.delete_displaced(version.content_id)

    def _prepare(self, version: Change, leaving: set[Path]) -> Path:
        """Return a staging path that holds the version. For a directory, nothing is created."""
        entry, new = version.entry, self._staging.new_path()
        assert entry is not None
        if entry.type == Type.SYMLINK:
            new.symlink_to(entry.target)
        if entry.type != Type.FILE:
            return new
        if staged := self._staging.take(version.content_id):
            new = staged
        elif found := self._contents.find(version.content_id):
            # Hard-link only if the old path goes away, or a later write would change both files.
            (hard_link_or_copy if found[0] in leaving else shutil.copy2)(found[0], new)
            leaving.discard(found[0])
            if not is_same(entry_at(new.parent, new.name), found[1].entry):
                new.unlink()
                raise FileNotFoundError
        elif version.is_lazy and (targets := self._endpoint.targets):
            new.symlink_to(targets / name_for(entry.size, entry.mtime_ns, entry.mode))
            return new
        else:
            raise FileNotFoundError
        return new

    def _unprepare(self, version: Change, new: Path) -> None:
        """Undo `_prepare`, keeping any transferred data for the next attempt."""
        if new.is_file() and not new.is_symlink() and new.stat().st_nlink == 1:
            self._staging.add(version.content_id, new)
        else:
            new.unlink(missing_ok=True)

    def _change(
        self, change: Change, new: Path, kept: set[str], problems: dict[str, Problem]
    ) -> Problem:
        """Apply one change, using the staged file `new`. Return the problem, or "" on success."""
        endpoint, path, whole = self._endpoint, change.path, self._root / change.path
        if self._has(change):
            return ""
        old, old_entry = endpoint.version_at(path), endpoint.scanner.get(path)
        if not (
            self.make_parents(path) if change.entry else has_only_folders_above(self._root, path)
        ):
            return ProblemKind.OBSTRUCTED
        if old.content_id == FOLDER:
            if not _remove_folder(whole):
                # Keep a directory that still has files that the other host did not delete.
                below = {why for other, why in problems.items() if other.startswith(f"{path}/")}
                return ProblemKind.LATER if ProblemKind.LATER in below else ProblemKind.OBSTRUCTED
            endpoint.note(Change(path), old_entry := None)
        elif old_entry is None and os.path.lexists(whole):
            endpoint.refresh([path])
            return (
                ProblemKind.LATER
                if endpoint.scanner.get(path) or path in endpoint.unfinished
                else ProblemKind.OBSTRUCTED
            )
        entry = change.entry if change.content_id != FOLDER else None
        if entry and entry.type == Type.FILE:
            entry = _with_properties(new, entry, path)
        if entry and old_entry and entry.type == Type.FILE and entry.inode == old_entry.inode:
            new.unlink()  # The existing file already has the same contents.
        elif entry or old_entry:
            is_swapped, entry = _swap_checked(new, whole, old_entry, entry)
            if not is_swapped:
                return ProblemKind.LATER
            if change.is_unannounced:
                self._spared.add(old.content_id)
            if old_entry and path not in endpoint.lazy:
                self._hold(new, old._replace(entry=old_entry), kept)
            new.unlink(missing_ok=True)
        if change.content_id == FOLDER:
            whole.mkdir(exist_ok=True)
            entry = entry_at(self._root, path)
        elif endpoint.deletions and change.entry and change.content_id != old.content_id:
            # Downloading a placeholder's data does not count as the arrival of a new version.
            endpoint.deletions.note_arrival(path)
        self._note(change, entry)
        return ""

    def _note(self, change: Change, entry: Entry | None) -> None:
        endpoint, path = self._endpoint, change.path
        now = entry_at(self._root, path)
        # The rename has changed the ctime. Any other difference is a new change of this host.
        entry = now if identity(now) == identity(entry) else entry
        endpoint.note(change._replace(is_snapshot=False), entry)
        endpoint.note_synced(change._replace(entry=entry), change.entry)
        if endpoint.tails:
            endpoint.tails.after_whole(path, change.size)
        self.arrived[path] = change.barriers
        self._deferred_at.pop(path.partition("/")[0], None)

    def _hold(self, location: Path, old: Change, kept: Collection[str]) -> None:
        is_elsewhere = self._endpoint.holding.get(old.content_id, old.path) != old.path
        if (old.content_id in kept or self.is_users(old)) and not is_elsewhere:
            location = self.aside.keep(location, f"{self._label}/{old.path}")
            self._contents.displaced[old.content_id] = location, old

    def _is_from_before(self, version: Change) -> bool:
        """Return whether a file version existed before the run started."""
        if version.content_id.startswith(START):
            return True
        endpoint, entry = self._endpoint, version.entry
        is_old = entry is not None and entry.mtime_ns < endpoint.clock.begun_ns
        return is_old and version.disk == HOME and endpoint.excludes(version.path)

    def is_users(self, version: Change) -> bool:
        """Return whether a version may hold the user's own data, and so needs a backup."""
        must_stay = self._is_from_before(version) or version.content_id in self._spared
        if version.disk == HOME and self._endpoint.excludes(version.path):
            # A file that a worker has appended to still has the user's data.
            must_stay |= version.has_read_base or not version.by_worker
        # Assume that checkpoints are run output, since native code writes them unannounced and
        # their backups would pile up.
        is_of_run = version.by_worker or version.is_lazy
        return self._endpoint.disk == HOME and (must_stay or not is_of_run)


def _with_properties(file: Path, wanted: Entry, path: str) -> Entry:
    """Set a staged file's permissions and mtime from `wanted`, and return its metadata."""
    if not file.is_symlink():
        # Some file systems do not support permissions.
        with suppress(PermissionError):
            file.chmod(wanted.mode & 0o777)
        # Skip hard links: the other name may be in use, and setting the mtime could hide a write.
        if file.stat().st_nlink == 1:
            with suppress(PermissionError):
                os.utime(file, ns=(wanted.mtime_ns, wanted.mtime_ns))
    if (entry := entry_at(file.parent, file.name)) is None:
        raise FileNotFoundError(path)
    return entry


def _swap_checked(
    ours: Path, theirs: Path, expected: Entry | None, new: Entry | None
) -> tuple[bool, Entry | None]:
    """Swap two files, and undo the swap if `theirs` was open or differed from `expected`.

    Return whether the swap was kept, and the metadata of the new file.
    """
    if new and not os.path.lexists(ours):
        raise FileNotFoundError(ours)
    try:
        swap(ours, theirs)
    except OSError as error:
        if error.errno != errno.EXDEV or ours.parent == theirs.parent:
            raise
        with beside(ours, theirs) as near:
            is_file = new is not None and new.type == Type.FILE
            moved = entry_at(near.parent, near.name) if is_file else new
            return _swap_checked(near, theirs, expected, moved)
    # Checking before the swap would race with writers. Now no program can open the old file by
    # name, so any writer either still has it open or has already changed it.
    is_open = is_being_written(ours)
    taken = entry_at(ours.parent, ours.name)
    if taken and expected and taken.type == expected.type == Type.SYMLINK:
        # Ignore the symlink's target, which resolves differently in the staging directory. If a
        # placeholder's target exists, a program has written through the placeholder.
        taken = taken._replace(target=expected.target)
        is_open = is_placeholder(expected.target) and os.path.lexists(expected.target)
    if is_open or (os.path.lexists(ours) and identity(taken) != identity(expected)):
        swap(ours, theirs)
        return False, None
    return True, new


def _remove_folder(folder: Path) -> bool:
    """Remove a directory. Return False if it is not empty or is a mount point."""
    try:
        folder.rmdir()
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EBUSY):
            raise
        return False
    return True


def _problem(error: OSError) -> Problem:
    return ProblemKind.LATER if isinstance(error, _RACES) else text_of(error)
