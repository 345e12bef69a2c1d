"""Create temporary symlinks on a remote host, so that copied files keep their original paths.

Python code in the workers is redirected to a mirror anyway, so those links are for shells and
native libraries. The agent removes them when it exits.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import IO

from arignote.ssh.files.mirror_store import mirrors_folder

_PREFIX, _STORE = "links-", ".files"


class CopySymlinks:
    """Creates and removes the symlinks from the original paths of copied files to the copies.

    The symlinks are recorded in a locked file, so that the next agent can clean up if this agent is
    killed.
    """

    def __init__(self) -> None:
        self._record: IO[str] | None = None
        self._path = ""

    @property
    def store(self) -> Path:
        """A directory for the symlinks' targets, which is removed together with the symlinks."""
        self._open_record()
        (folder := Path(self._path + _STORE)).mkdir(mode=0o700, exist_ok=True)
        return folder

    def add(self, targets: dict[str, str]) -> None:
        """Link each path to its target where permissions allow, without replacing any file."""
        for name, target in targets.items():
            with suppress(OSError):
                self.make_folder(Path(name).parent)
                self._symlink(Path(name), Path(target))

    def make_folder(self, path: Path) -> None:
        """Create a directory and its parents. They are removed again if they are empty by then."""
        for folder in (*reversed(path.parents), path):
            if not folder.exists():
                folder.mkdir()
                self._note(folder, "")

    def withdraw(self, name: Path, target: Path) -> None:
        """Remove a symlink, unless something else has taken its place."""
        with suppress(OSError):
            if name.readlink() == target:
                name.unlink()

    def remove(self) -> None:
        """Remove the symlinks and directories that this agent, or a killed agent, created."""
        if self._record is not None:
            self._record.close()
            self._record = None
        for path in mirrors_folder().parent.glob(f"{_PREFIX}*"):
            with suppress(OSError, ValueError), path.open("r+") as record:
                fcntl.flock(record, fcntl.LOCK_EX | fcntl.LOCK_NB)
                for name, target in map(json.loads, reversed(record.readlines())):
                    with suppress(OSError):
                        if not target:
                            Path(name).rmdir()
                        else:
                            self.withdraw(Path(name), Path(target))
                shutil.rmtree(f"{path}{_STORE}", ignore_errors=True)
                path.unlink()

    def _symlink(self, name: Path, target: Path) -> None:
        if not os.path.lexists(name):
            self._note(name, str(target))
            name.symlink_to(target)
        elif (
            name.is_dir() and target.is_dir() and not (name.samefile(target) or _is_in_mirror(name))
        ):
            # The directory may exist because an earlier, failed run created it, so link its
            # contents.
            with os.scandir(target) as entries:
                own = set(os.listdir(name))  # noqa: PTH208
                children = [one.name for one in entries if one.name not in own or one.is_dir()]
            for child in children:
                self._symlink(name / child, target / child)

    def _note(self, name: Path, target: str) -> None:
        self._open_record().write(json.dumps([str(name), target]) + "\n")

    def _open_record(self) -> IO[str]:
        if self._record is None:
            (cache := mirrors_folder().parent).mkdir(parents=True, exist_ok=True)
            handle, self._path = tempfile.mkstemp(prefix=_PREFIX, dir=cache)
            self._record = os.fdopen(handle, "w", 1)
            fcntl.flock(self._record, fcntl.LOCK_EX)
        return self._record


def _is_in_mirror(name: Path) -> bool:
    """Return whether `name` is a symlink into Arignote's cache of copied directories."""
    return name.is_symlink() and name.resolve().is_relative_to(mirrors_folder())
