"""Create placeholders (see `worker/placeholders.py`), and keep what they displace.

In the user's folder, an old version waits in `.arignote/aside` until the new one has arrived. If it
never does, the old one returns to its place.
"""

from __future__ import annotations

import errno
import fcntl
import itertools
import json
import os
import shutil
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk.backups import Aside
from arignote.ssh.disk.listing import OURS, Entry
from arignote.ssh.disk.tree import Scan
from arignote.ssh.worker.placeholders import is_placeholder, name_for

AWAITED = "awaited-"
"""In the user's `.arignote`, the name of a run's folder of `Placeholders` begins with this."""
_OLD = ".old"
"""A file beside a placeholder's target, with this suffix, says where the old version is."""


class Placeholders:
    """Owns `folder`, which has the targets of the placeholders and the files on their way.

    Args:
        label: the name of this host in `aside`.
    """

    def __init__(self, root: Path, folder: Path, aside: Aside, label: str) -> None:
        self._root, self.folder, self.aside, self._label = root, folder, aside, label
        self.targets = folder / "targets"
        self._numbers = itertools.count(int.from_bytes(os.urandom(4), "big"))
        self.targets.mkdir(parents=True, exist_ok=True)
        self._lock = os.open(folder, os.O_RDONLY)
        with suppress(OSError):
            fcntl.flock(self._lock, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def create(self, path: str, entry: Entry, old: Path | None) -> None:
        """Put a placeholder for a file at `path`, whose `old` version has been put away."""
        name = name_for(next(self._numbers), entry.size, entry.mtime_ns, entry.mode)
        if old is not None:
            (self.folder / f"{name}{_OLD}").write_text(json.dumps([str(old), path]))
        (self._root / path).symlink_to(self.targets / name)

    def take_old(self, target: str) -> Path | None:
        """Return where the version before a placeholder is, and forget that."""
        record = self.folder / f"{Path(target).name}{_OLD}"
        with suppress(OSError):
            place = Path(json.loads(record.read_text())[0])
            record.unlink()
            return place
        return None

    def put_away(self, path: str) -> Path:
        """Move a file out of the working folder, and return where it is."""
        return self.aside.keep(self._root / path, f"{self._label}/{path}")

    def new_file(self) -> Path:
        """Return a path for a file on its way."""
        return self.folder / f"arriving-{next(self._numbers)}"

    def close(self, paths: Iterable[str]) -> None:
        """Give these awaited paths their old versions again, and remove our folder."""
        for path in paths:
            restore(self._root, path)
        shutil.rmtree(self.folder, ignore_errors=True)
        os.close(self._lock)


def restore(root: Path, path: str) -> None:
    """Replace the placeholder at `path` by the version before it, if there was one."""
    with suppress(OSError):
        target = (root / path).readlink()
        if not is_placeholder(str(target)):
            return
        if target.exists():
            move(target, root / path)
            return
        (root / path).unlink()
        place, first_path = json.loads((target.parents[1] / f"{target.name}{_OLD}").read_text())
        if not os.path.lexists(root / first_path):
            move(Path(place), root / first_path)
            remove_empty_folders(Path(place).parent)


def repair(root: Path) -> None:
    """Undo the placeholders that a killed agent or a power cut has left in the user's folder."""
    if not (left := list(filter(_is_abandoned, (root / OURS).glob(f"{AWAITED}*")))):
        return
    scan = Scan(root, is_filtered=True)
    deque(scan.folders(), 0)
    for path in scan.left_out:
        with suppress(OSError):
            if any(map((root / path).readlink().is_relative_to, left)):
                restore(root, path)
    for folder in left:
        shutil.rmtree(folder, ignore_errors=True)


def _is_abandoned(folder: Path) -> bool:
    """Return whether no agent owns this folder of `Placeholders` anymore."""
    try:
        handle = os.open(folder, os.O_RDONLY)
    except OSError:
        return True
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    finally:
        os.close(handle)
    return True


def move(source: Path, target: Path) -> None:
    """Replace `target` at once, even if it lies on another file system."""
    try:
        source.replace(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        beside = target.with_name(f".arignote-{os.getpid()}")
        try:
            shutil.copy2(source, beside, follow_symlinks=False)
            beside.replace(target)
        finally:
            beside.unlink(missing_ok=True)
        source.unlink()


def remove_empty_folders(folder: Path) -> None:
    """Remove a folder in `aside`, and those above it, as far as they are empty."""
    with suppress(OSError):
        for one in (folder, *folder.parents):
            if one.name == "aside":
                return
            one.rmdir()
