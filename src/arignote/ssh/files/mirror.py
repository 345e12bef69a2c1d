"""An agent's mirror of the working folder. This is the only code that deletes on another host.

    ~/.cache/arignote/mirrors/NAME-1/
        lock            the agent of a run holds it
        record.json     what the launcher has of each path
        saves/          the checkpoints that the Trainer has begun; see `host/saves.py`
        work/FOLDER/    the mirror
        aside/TIME/     what an earlier run wrote, and did not bring back

It only deletes below `work/` and `saves/`, and never through a link.
"""

from __future__ import annotations

import ctypes
import fcntl
import itertools
import json
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError
from arignote.ssh.channel import SILENT_SECONDS
from arignote.ssh.files.aside import Aside
from arignote.ssh.files.listing import (
    Entry,
    Listing,
    Type,
    changed,
    entry_at,
    is_gone,
    listing_in,
    walk,
)

_LOCK_SECONDS = 3 * SILENT_SECONDS
_RECORD = "record.json"


class Mirror:
    """The launcher calls `open`, then `prepare` and `commit` around each transfer to this host."""

    def __init__(self) -> None:
        self._root = self._work = Path(os.devnull)
        self._run = self._last_run = ""
        self._theirs: Listing = {}
        """The launcher's entries of the paths that it has sent, or has got from here."""
        self._ours: Listing = {}
        """The entries that these paths had here at that moment."""
        self._pending: list[str] = []
        """The paths that a transfer may have left in any state."""
        self._wanted: Listing = {}
        self.saves: Path | None = None
        """It outlasts the agent, whose events a broken connection loses."""

    def open(self, name: str, folder: str, run: str, number: int | None) -> tuple[int, str]:
        """Lock a mirror and enter it; return its number and its path.

        Args:
            number: that of this run's mirror, if it has one; otherwise we take the first free one.
        """
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
        mirrors = (cache / "arignote" / "mirrors").resolve()
        mirrors.mkdir(mode=0o700, parents=True, exist_ok=True)
        if number is None:
            number = next(n for n in itertools.count(1) if _lock(mirrors / f"{name}-{n}", 0))
        # This run's last agent may not have noticed yet that its connection is gone.
        elif not _lock(mirrors / f"{name}-{number}", _LOCK_SECONDS):
            raise UserError(f"another run has taken {mirrors}/{name}-{number}: start again")
        self._root, self._run = mirrors / f"{name}-{number}", run
        self._work = self._root / "work" / folder
        if self._work.resolve() != self._work:
            raise UserError(f"{self._work} must not lead elsewhere: remove that link")
        if self._work.exists():
            self._load()
        self._work.mkdir(parents=True, exist_ok=True)
        self.saves = self._root / "saves"
        self.saves.mkdir(exist_ok=True)
        os.chdir(self._work)
        return number, str(self._work)

    def prepare(self, wanted: dict[str, Any]) -> dict[str, Any]:
        """Make the mirror equal to `wanted`, except for the files that must be sent.

        Returns those files, and how many were kept aside and where.
        """
        self._wanted = listing_in(wanted)
        for link in (self._root / "saves").iterdir():
            link.unlink()
        now, aside = dict(walk(self._work)), Aside(self._root / "aside")
        written = self._written(now)
        kept = [path for path, entry in written.items() if entry.type != Type.FOLDER]
        for path in kept:
            aside.keep(self._work / path, path)
            del now[path]
        usable = now.keys() & self._ours.keys() - written.keys() - set(self._pending)
        self._theirs = {path: self._theirs[path] for path in usable & self._wanted.keys()}
        needed = changed(self._wanted, self._theirs)
        self._ours = {path: now[path] for path in self._theirs}
        self._pending = sorted(needed.keys() | now.keys() - self._wanted.keys())
        self._save()
        # A folder comes before its contents, so no link is left on the way to a path.
        for path in self._pending:
            new, old = self._wanted.get(path), entry_at(self._work, path)
            # rsync sends only the differences from an old file.
            if old is not None and (new is None or new.type != old.type or old.type == Type.LINK):
                _remove(self._work / path)
        files = [path for path, entry in needed.items() if entry.type == Type.FILE]
        self._check_room(sum(needed[p].size - (now[p].size if p in now else 0) for p in files))
        for path, entry in needed.items():
            if entry.type == Type.FOLDER:
                (self._work / path).mkdir(exist_ok=True)
            elif entry.type == Type.LINK:
                (self._work / path).symlink_to(entry.target)
        return {"files": files, "kept": len(kept), "aside": str(aside.folder) if kept else ""}

    def commit(self) -> None:
        """Note that the files have arrived."""
        now = dict(walk(self._work))
        self._theirs = {path: entry for path, entry in self._wanted.items() if path in now}
        self._ours = {path: now[path] for path in self._theirs}
        for path, entry in self._theirs.items():
            if entry.type == Type.FOLDER:
                # The Trainer deletes the checkpoint whose folder is the oldest.
                os.utime(self._work / path, ns=(entry.mtime_ns, entry.mtime_ns))
        if self._pending:
            # After a power cut, a file that was not on the disk yet would count as the run's work.
            handle = os.open(self._work, os.O_RDONLY)
            ctypes.CDLL(None).syncfs(handle)
            os.close(handle)
        self._pending = []
        self._save()

    def changes(self) -> dict[str, Any]:
        """Return what this run has written and deleted here since `commit`, and what exists."""
        if self._last_run != self._run:
            return {"written": {}, "deleted": [], "present": [], "saves": []}
        now = dict(walk(self._work))
        # A folder that the run has marked as a cache is only missing from the listing.
        missing = self._ours.keys() - now.keys() - set(self._pending)
        deleted = [path for path in missing if is_gone(self._work / path)]
        saves = [str(link.readlink()) for link in (self._root / "saves").iterdir()]
        written = self._written(now)
        return {"written": written, "deleted": deleted, "present": list(now), "saves": saves}

    def settle(self, written: dict[str, Any], contested: list[str]) -> None:
        """Note that the launcher has dealt with these changes, so that nothing is kept aside.

        Args:
            contested: it may have another version of these, even with the same size and time.
        """
        self._ours |= listing_in(written)
        self._theirs |= listing_in(written)
        self._theirs |= {
            path: Entry(Type.FILE, 0, size=-1) for path in contested if path in written
        }
        self._save()

    def _written(self, now: Listing) -> Listing:
        pending = set(self._pending)
        return {path: one for path, one in changed(now, self._ours).items() if path not in pending}

    def _check_room(self, size: int) -> None:
        if size > (free := shutil.disk_usage(self._work).free):
            raise UserError(
                f"its disk has {free / 1e6:,.1f} MB free, but the folder needs {size / 1e6:,.1f} "
                f"MB: make room, or let {self._root.parents[1]} be a link to a larger disk"
            )

    def _load(self) -> None:
        # Without a record, all files count as written by an earlier run, and so are kept.
        with suppress(OSError, ValueError, TypeError, AttributeError):
            run, theirs, ours, pending = json.loads((self._root / _RECORD).read_bytes())
            self._theirs, self._ours = listing_in(theirs), listing_in(ours)
            self._last_run, self._pending = run, pending

    def _save(self) -> None:
        self._last_run = self._run
        new = self._root / f"{_RECORD}.new"
        new.write_text(json.dumps([self._run, self._theirs, self._ours, self._pending]))
        new.replace(self._root / _RECORD)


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


def _remove(path: Path) -> None:
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
    else:
        shutil.rmtree(path)
