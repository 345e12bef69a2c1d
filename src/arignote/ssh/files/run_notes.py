"""While its workers run, a run keeps a note of its mirrors in `.arignote/runs/`.

It holds a lock on the note, and removes it when all files have come back. So a note without a lock
leads the next start to what an interrupted run has left, whatever the folder and the hosts are
called by then (`sync/interrupted.py`).
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, NamedTuple

from arignote.ssh.disk.backups import make_folder, remove_empty_folders
from arignote.ssh.disk.listing import OURS
from arignote.ssh.disk.staging import is_abandoned

_FOLDER = f"{OURS}/runs"


class Noted(NamedTuple):
    """One mirror of a run."""

    host: str
    path: str
    root: str
    """The folder that it copies; it is empty for the working folder."""
    scope: list[list[str]]
    ranks: list[int]


class RunNote:
    """The note of the run with this name, in the working folder `root`.

    Attributes:
        working, inode: the path and the inode of the working folder during that run.
        begun_ns: when its workers were last started.
        workers: their number.
    """

    def __init__(self, root: Path, run: str) -> None:
        self.run, self.path, self.working = run, root / _FOLDER / f"{run}.json", root
        self.inode, self.begun_ns, self.workers = root.stat().st_ino, 0, 0
        self.mirrors: Sequence[Noted] = ()
        self._file: IO[str] | None = None

    def save(self, mirrors: Sequence[Noted]) -> None:
        """Write the note and keep it locked; without any mirrors, remove it."""
        self.mirrors, new = mirrors, self.path.with_suffix(".new")
        # A shared working folder may be read-only, and a full disk must not stop the start.
        with suppress(OSError):
            if mirrors:
                make_folder(new.parent)
                old, self._file = self._file, new.open("w")
                fcntl.flock(self._file, fcntl.LOCK_EX)
                fields = str(self.working), self.inode, self.begun_ns, self.workers, mirrors
                json.dump(fields, self._file)
                self._file.flush()
                os.fsync(self._file)
                new.replace(self.path)
                if old is not None:
                    old.close()
                return
            self.path.unlink(missing_ok=True)
        with suppress(OSError):
            new.unlink(missing_ok=True)
        self.close()
        remove_empty_folders(self.path.parent)

    def close(self) -> None:
        """Give up the lock."""
        if self._file is not None:
            with suppress(OSError):
                self._file.close()
            self._file = None

    def take(self) -> bool:
        """Lock and read an earlier run's note; return False if that run is alive."""
        with suppress(OSError, ValueError, TypeError):
            self._file = self.path.open("r+")
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            working, self.inode, self.begun_ns, self.workers, mirrors = json.load(self._file)
            self.working, self.mirrors = Path(working), [Noted(*fields) for fields in mirrors]
            return True
        return False

    def twin(self) -> Path | None:
        """If this folder is a copy of that run's working folder, return where its note would be."""
        root = self.path.parents[2]
        with suppress(OSError):
            if self.working.stat().st_ino == self.inode and not self.working.samefile(root):
                return self.working / self.path.relative_to(root)
        return None


def interrupted_runs(root: Path) -> Iterator[RunNote]:
    """Yield the notes of the runs that have not ended cleanly, each while we hold its lock."""
    for path in sorted((root / _FOLDER).glob("*.json")):
        with closing(RunNote(root, path.stem)) as note:
            if not note.take():
                continue
            twin = note.twin()
            if twin is None or (twin.exists() and is_abandoned(twin)):
                yield note
            else:
                # The folder was copied while that run was alive.
                note.save(())
