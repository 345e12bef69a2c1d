"""An agent's mirror of a folder of the launcher's host.

    ~/.cache/arignote/mirrors/NAME-1/
        lock            the agent of a run holds it
        trees           the launcher's listing and the mirror's, as of the last transfer
        record.json     the paths that have changed on both sides since, and those under way
        journal         what has changed during the last start of the workers; see `sync/journal.py`
        awaited/        where the placeholders lead; see `worker/placeholders.py`
        saves/          the checkpoints that the Trainer has begun; see `host/saves.py`
        work/FOLDER/    the mirror
        aside/TIME/     what an earlier run wrote, and did not bring back

We only delete below that folder, and never through a link.
"""

from __future__ import annotations

import base64
import ctypes
import fcntl
import itertools
import json
import os
import shutil
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError
from arignote.ssh.channel import SILENT_SECONDS
from arignote.ssh.disk import tree
from arignote.ssh.disk.backups import Aside
from arignote.ssh.disk.listing import (
    Entry,
    Listing,
    Type,
    changed,
    entry_at,
    has_only_folders_above,
    is_same,
    listing_in,
    parent_of,
)
from arignote.ssh.disk.tree import Scan, Tree, unpacked
from arignote.ssh.files import caches, ctimes
from arignote.ssh.sync.journal import received_in
from arignote.ssh.worker.placeholders import is_placeholder

_LOCK_SECONDS = 3 * SILENT_SECONDS
_RECORD, _TREES = "record.json", "trees"
_UNKNOWN = Entry(Type.FILE, 0, size=-1)
"""It equals no file of the launcher."""


class Mirror:
    """For each transfer to this host, the launcher calls `scan`, `compare`, `prepare` and `commit`.

    Args:
        name: tells the mirrored folder from others.
        run: tells this run from others.
        number: that of this run's mirror, if it has one; otherwise we take the first free one.

    Attributes:
        root: the folder with our records.
        work: the mirror itself.
        theirs: the launcher's tree at the last transfer.
        ours: the mirror's tree after that transfer.
    """

    def __init__(self, name: str, folder: str, run: str, number: int | None) -> None:
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
        mirrors = (cache / "arignote" / "mirrors").resolve()
        mirrors.mkdir(mode=0o700, parents=True, exist_ok=True)
        if number is None:
            number = next(n for n in itertools.count(1) if _lock(mirrors / f"{name}-{n}", 0))
        # This run's last agent may not have noticed yet that its connection is gone.
        elif not _lock(mirrors / f"{name}-{number}", _LOCK_SECONDS):
            raise UserError(f"another run has taken {mirrors}/{name}-{number}: start again")
        self.number, self.root, self._run = number, mirrors / f"{name}-{number}", run
        self.work = self.root / "work" / folder
        self.saves, self.journal = self.root / "saves", self.root / "journal"
        if self.work.resolve() != self.work:
            raise UserError(f"{self.work} must not lead elsewhere: remove that link")
        self.theirs: Tree = {}
        self.ours: Tree = {}
        self._last_run = ""
        self._their_changes: Listing = {}
        self._our_changes: Listing = {}
        """These two listings take precedence over the trees."""
        self._pending: list[str] = []
        """The paths that a transfer may have left in any state."""
        self._now: Tree = {}
        self._wanted: Tree = {}
        self._differing: Collection[str] = ()
        if self.work.exists():
            self._load()
        self.work.mkdir(parents=True, exist_ok=True)
        self.saves.mkdir(exist_ok=True)

    @property
    def is_of_this_run(self) -> bool:
        """Whether this run has begun to fill the mirror."""
        return self._last_run == self._run

    def scan(self) -> dict[str, Any]:
        """List the mirror; return what `caches.outdated` needs to know of its caches."""
        scan = Scan(self.work, is_filtered=False)
        self._now = dict(scan.folders())
        return caches.describe(self.work, scan.caches, self.root / _RECORD)

    def compare(self, digests: dict[str, str]) -> list[str]:
        """Return the folders that have changed on either side, given the launcher's digests."""
        old = {folder: tree.digest(packed) for folder, packed in self.theirs.items()}
        self._differing = {
            folder
            for folder in {*digests, *old, *self._now}
            if digests.get(folder) != old.get(folder)
            or self._now.get(folder) != self.ours.get(folder)
        } | set(map(parent_of, [*self._pending, *self._our_changes]))
        return list(self._differing)

    def prepare(self, folders: dict[str, str], outdated: list[str]) -> dict[str, Any]:
        """Make the mirror equal to the launcher's folder, except for the files that must be sent.

        Returns those files, and how many were kept aside and where.

        Args:
            folders: those of `compare` that the launcher has, packed and in Base64.
            outdated: the paths in caches that must go.
        """
        self._wanted = {folder: base64.b64decode(text) for folder, text in folders.items()}
        wanted, now = unpacked(self._wanted, folders), unpacked(self._now, self._differing)
        received = received_in(self.journal)
        ours = unpacked(self.ours, self._differing) | self._our_changes | received
        theirs = unpacked(self.theirs, self._differing) | self._their_changes | received
        written, pending = changed(now, ours), set(self._pending)
        kept, aside = 0, Aside(self.root / "aside")
        for path, entry in written.items():
            is_known = path in pending or is_same(entry, wanted.get(path))
            if not (entry.type == Type.FOLDER or is_known or is_placeholder(entry.target)):
                aside.keep(self.work / path, path)
                del now[path]
                kept += 1
        usable = now.keys() - written.keys() - pending
        needed = changed(wanted, {path: theirs[path] for path in usable & theirs.keys()})
        self._pending = sorted(needed.keys() | now.keys() - wanted.keys())
        self._save()
        for path in outdated:
            _remove(self.work, path)
        for link in self.saves.iterdir():
            link.unlink()
        for path in filter(now.__contains__, self._pending):
            new, old = wanted.get(path), now[path]
            # rsync sends only the differences from an old file.
            if new is None or new.type != old.type or old.type == Type.LINK:
                _remove(self.work, path)
        files = [
            path for path in self._pending if path in needed and needed[path].type == Type.FILE
        ]
        self._check_room(sum(needed[p].size - (now[p].size if p in now else 0) for p in files))
        # A folder comes before its contents, so no link is left on the way to a path.
        for path in filter(needed.__contains__, self._pending):
            if needed[path].type == Type.FOLDER:
                (self.work / path).mkdir(exist_ok=True)
            elif needed[path].type == Type.LINK:
                (self.work / path).symlink_to(needed[path].target)
        return {"files": files, "kept": kept, "aside": str(aside.folder) if kept else ""}

    def commit(self, withheld: list[str]) -> None:
        """Note that the files have arrived, except for those that the launcher has `withheld`."""
        for path in withheld:
            _remove(self.work, path)
        if self._differing:
            self.theirs = {f: one for f, one in self.theirs.items() if f not in self._differing}
            self.theirs |= self._wanted
            self._set_times_of_folders(self._differing)
            renewed = ctimes.put_in_order(self.work, self.theirs)
            touched = {*self._differing, *map(parent_of, renewed)}
            touched |= {parent_of(folder[:-1]) for folder in touched}
            scan = Scan(self.work, is_filtered=False)
            self.ours = {
                folder: scan.pack(folder, []) if folder in touched else self._now[folder]
                for folder in self.theirs
            }
        if self._pending:
            # After a power cut, a file that was not on the disk yet would count as the run's work.
            handle = os.open(self.work, os.O_RDONLY)
            ctypes.CDLL(None).syncfs(handle)
            os.close(handle)
        self.journal.unlink(missing_ok=True)
        if self._differing:
            with (self.root / f"{_TREES}.new").open("wb") as file:
                tree.write(self.theirs, file)
                tree.write(self.ours, file)
            (self.root / f"{_TREES}.new").replace(self.root / _TREES)
        # The launcher looks at the withheld files again at its next start.
        self._their_changes = dict.fromkeys(withheld, _UNKNOWN)
        self._our_changes = dict(self._their_changes)
        self._pending, self._now, self._wanted = [], {}, {}
        self._save()

    def written(self) -> Listing:
        """Return what this run has written in a mirror that no agent has followed."""
        if not self.is_of_this_run:
            return {}
        now = dict(Scan(self.work, is_filtered=False).folders())
        folders = [folder for folder, packed in now.items() if packed != self.ours.get(folder)]
        found = changed(unpacked(now, folders), unpacked(self.ours, folders) | self._our_changes)
        return {path: found[path] for path in sorted(found.keys() - set(self._pending))}

    def settle(self, written: Listing, contested: Collection[str]) -> None:
        """Note that the launcher has dealt with these files, so that they are not kept aside.

        Args:
            contested: it may have another version of these, even with the same size and time.
        """
        self._our_changes |= written
        self._their_changes |= written | {path: _UNKNOWN for path in contested if path in written}
        self._save()

    def keep(self, written: Listing, rejected: Collection[str]) -> None:
        """Like `settle`, but the `rejected` files stay until the launcher's versions change."""
        self._our_changes |= written
        self._their_changes |= {path: one for path, one in written.items() if path not in rejected}
        self._save()

    def _set_times_of_folders(self, folders: Iterable[str]) -> None:
        """The Trainer deletes the checkpoint whose folder is the oldest, so these times matter."""
        paths = {folder[:-1] for folder in folders if folder in self.theirs}
        entries = unpacked(self.theirs, set(map(parent_of, paths)))
        paths |= {path for path, one in entries.items() if one.type == Type.FOLDER}
        for path in paths & entries.keys():
            time_ns, ours = entries[path].mtime_ns, entry_at(self.work, path)
            if ours is not None and ours.mtime_ns != time_ns:
                os.utime(self.work / path, ns=(time_ns, time_ns))

    def _check_room(self, size: int) -> None:
        if size > (free := shutil.disk_usage(self.work).free):
            raise UserError(
                f"its disk has {free / 1e6:,.1f} MB free, but the folder needs {size / 1e6:,.1f} "
                f"MB: make room, or let {self.root.parents[1]} be a link to a larger disk"
            )

    def _load(self) -> None:
        # Without a record, all files count as written by an earlier run, and so are kept.
        with suppress(OSError, ValueError, TypeError, AttributeError):
            run, theirs, ours, pending = json.loads((self.root / _RECORD).read_bytes())
            self._their_changes, self._our_changes = listing_in(theirs), listing_in(ours)
            self._last_run, self._pending = run, pending
            # Release 0.6.0 has written no trees, and had all paths in the record.
            with (self.root / _TREES).open("rb") as file:
                self.theirs, self.ours = tree.read(file), tree.read(file)

    def _save(self) -> None:
        self._last_run = self._run
        new = self.root / f"{_RECORD}.new"
        record = [self._run, self._their_changes, self._our_changes, self._pending]
        new.write_text(json.dumps(record))
        new.replace(self.root / _RECORD)


def _lock(root: Path, seconds: float) -> bool:
    """Lock a mirror until this process ends; return False if another one keeps it for so long."""
    root.mkdir(exist_ok=True)
    handle = os.open(root / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    deadline = time.monotonic() + seconds
    while True:
        with suppress(BlockingIOError):
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        if time.monotonic() >= deadline:
            os.close(handle)
            return False
        time.sleep(0.1)


def _remove(root: Path, path: str) -> None:
    if not has_only_folders_above(root, path):
        return
    if (root / path).is_symlink() or not (root / path).is_dir():
        (root / path).unlink(missing_ok=True)
    else:
        shutil.rmtree(root / path)
