"""Clean up the placeholder symlinks that a killed Arignote 0.7.0 run left on the local host.

These are dangling symlinks into `.arignote/awaited-*`. The files they replaced were backed up.
"""

from __future__ import annotations

import json
import os
import shutil
from collections import deque
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk.backups import remove_empty_folders
from arignote.ssh.disk.listing import OURS
from arignote.ssh.disk.staging import is_abandoned, move
from arignote.ssh.disk.tree import Scan
from arignote.ssh.worker.placeholders import is_placeholder

_AWAITED = "awaited-"
"""The name prefix of such a run's directory inside `.arignote`."""
_OLD = ".old"
"""The suffix of the file that records where a placeholder's previous version was backed up."""


def _restore(root: Path, path: str) -> None:
    """Replace the placeholder symlink at `path` with its target or the file's previous version."""
    with suppress(OSError):
        target = (root / path).readlink()
        if not is_placeholder(str(target)):
            return
        if target.exists():
            move(target, root / path)
            return
        (root / path).unlink()
        location, first_path = json.loads((target.parents[1] / f"{target.name}{_OLD}").read_text())
        if not os.path.lexists(root / first_path):
            move(Path(location), root / first_path)
            remove_empty_folders(Path(location).parent)


def repair(root: Path) -> None:
    """Undo the placeholder symlinks that a crashed Arignote 0.7.0 run left under `root`."""
    if not (left := list(filter(is_abandoned, (root / OURS).glob(f"{_AWAITED}*")))):
        return
    scan = Scan(root, is_filtered=True)
    deque(scan.folders(), 0)
    for path in scan.left_out:
        with suppress(OSError):
            if any(map((root / path).readlink().is_relative_to, left)):
                _restore(root, path)
    for folder in left:
        shutil.rmtree(folder, ignore_errors=True)
