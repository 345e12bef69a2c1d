"""Record a run's remote directory copies in `.arignote/runs/`, to recover from interruptions.

The run holds a lock on this record (its *note*), and deletes it once all files have been copied
back. An unlocked note therefore tells the next launch where an interrupted run left its files, even
if the directory or the hosts have been renamed since (see `sync/interrupted.py`).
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
    """The record of one directory copy that a run uses on a remote host."""

    host: str
    path: str
    root: str
    """The original directory, or an empty string for the working directory."""
    scope: list[list[str]]
    ranks: list[int]


class RunNote:
    """A locked file in `.arignote/runs/` that lists the remote directory copies of one run.

    Attributes:
        working, inode: the path and inode of the working directory during that run.
        begun_ns: when its workers were last started.
        workers: the number of workers.
    """

    def __init__(self, root: Path, run: str) -> None:
        self.run, self.path, self.working = run, root / _FOLDER / f"{run}.json", root
        self.inode, self.begun_ns, self.workers = root.stat().st_ino, 0, 0
        self.mirrors: Sequence[Noted] = ()
        self._file: IO[str] | None = None

    def save(self, mirrors: Sequence[Noted]) -> None:
        """Write the record and keep it locked, or delete it if `mirrors` is empty."""
        self.mirrors, new = mirrors, self.path.with_suffix(".new")
        # A shared working directory may be read-only, and a full disk must not stop the launch.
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
        """Release the lock on the record file."""
        if self._file is not None:
            with suppress(OSError):
                self._file.close()
            self._file = None

    def take(self) -> bool:
        """Lock and load an earlier run's record. Return False if it is in use or unreadable."""
        with suppress(OSError, ValueError, TypeError):
            self._file = self.path.open("r+")
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            working, self.inode, self.begun_ns, self.workers, mirrors = json.load(self._file)
            self.working, self.mirrors = Path(working), [Noted(*fields) for fields in mirrors]
            return True
        return False

    def twin(self) -> Path | None:
        """Return the path of the original record if the user has copied the working directory.

        Otherwise, return None.
        """
        root = self.path.parents[2]
        with suppress(OSError):
            if self.working.stat().st_ino == self.inode and not self.working.samefile(root):
                return self.working / self.path.relative_to(root)
        return None


def interrupted_runs(root: Path) -> Iterator[RunNote]:
    """Yield the record of each run that did not finish cleanly, locking each in turn."""
    for path in sorted((root / _FOLDER).glob("*.json")):
        with closing(RunNote(root, path.stem)) as note:
            if not note.take():
                continue
            twin = note.twin()
            if twin is None or (twin.exists() and is_abandoned(twin)):
                yield note
            else:
                # The directory was copied while that run was active.
                note.save(())
