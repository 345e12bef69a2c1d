"""Keep a file where it is in nobody's way, instead of deleting or overwriting it."""

from __future__ import annotations

import itertools
import os
import shutil
import time
from functools import cached_property
from pathlib import Path


class Aside:
    """A new folder in `parent`, which is created for the first file."""

    def __init__(self, parent: Path) -> None:
        self._parent = parent

    @cached_property
    def folder(self) -> Path:
        """It has the time as its name."""
        self._parent.mkdir(parents=True, exist_ok=True)
        now = time.strftime("%Y%m%d-%H%M%S")
        for name in itertools.chain([now], (f"{now}-{n}" for n in itertools.count(2))):
            try:
                (self._parent / name).mkdir()
            except FileExistsError:
                continue
            break
        return self._parent / name

    def keep(self, source: Path, path: str) -> Path:
        """Move `source` to this relative path in the folder; return where it is."""
        *folders, name = path.split("/")
        target = self.folder
        for folder in folders:
            target /= folder
            # A file or a link that we have kept may have had the name of this folder.
            while target.is_symlink() or target.is_file():
                target = target.with_name(f"{target.name}~")
        names = itertools.chain([name], (f"{name}~{number}" for number in itertools.count(2)))
        target = next(target / one for one in names if not os.path.lexists(target / one))
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(source, target)
        return target
