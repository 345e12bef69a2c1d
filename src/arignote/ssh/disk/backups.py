"""Back up files, usually to `.arignote/aside`, instead of deleting or overwriting them."""

from __future__ import annotations

import itertools
import os
import shutil
import time
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from arignote.ssh.disk.listing import OURS


class Aside:
    """A backup directory inside `parent`, which is created when the first file is backed up."""

    def __init__(self, parent: Path) -> None:
        self._parent = parent

    @cached_property
    def folder(self) -> Path:
        """The backup directory, created on first access and named after the current time."""
        make_folder(self._parent)
        now = time.strftime("%Y%m%d-%H%M%S")
        for name in itertools.chain([now], (f"{now}-{n}" for n in itertools.count(2))):
            try:
                (self._parent / name).mkdir()
            except FileExistsError:
                continue
            break
        return self._parent / name

    def keep(self, source: Path, path: str) -> Path:
        """Move `source` to the relative `path` in the backup directory and return its new path."""
        *folders, name = path.split("/")
        target = self.folder
        for folder in folders:
            target /= folder
            # An earlier backup of a file or symlink may already use this directory's name.
            while target.is_symlink() or target.is_file():
                target = target.with_name(f"{target.name}~")
        names = itertools.chain([name], (f"{name}~{number}" for number in itertools.count(2)))
        target = next(target / name for name in names if not os.path.lexists(target / name))
        make_folder(target.parent)
        shutil.move(source, target)
        return target


def make_folder(folder: Path) -> None:
    """Create a directory and its parents, and make git ignore any `.arignote` among them."""
    folder.mkdir(parents=True, exist_ok=True)
    if ours := next((above for above in (folder, *folder.parents) if above.name == OURS), None):
        with suppress(FileExistsError), (ours / ".gitignore").open("x") as file:
            file.write("*\n")


def remove_empty_folders(folder: Path) -> None:
    """Remove a directory and its parents, up to and including `.arignote`, if they are empty."""
    with suppress(OSError):
        for above in (folder, *folder.parents):
            if above.name == OURS and [file.name for file in above.iterdir()] == [".gitignore"]:
                (above / ".gitignore").unlink()
            with suppress(FileNotFoundError):
                above.rmdir()
            if above.name == OURS:
                return


def label_of(host: str) -> str:
    """Return the name of the subdirectory that holds the backups of a host's files."""
    return host.removeprefix("ssh://").replace("/", "_")
