"""Undo the placeholders that a killed run of release 0.7.0 has left in the user's folder.

They are dead links into `.arignote/awaited-*`, and the versions before them are kept aside.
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
"""In the user's `.arignote`, the name of such a run's folder begins with this."""
_OLD = ".old"
"""A file beside a placeholder's target, with this suffix, says where the old version is."""


def _restore(root: Path, path: str) -> None:
    """Replace the placeholder at `path` by the version before it, if there was one."""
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
    """Undo the placeholders that a killed agent or a power cut has left in the user's folder."""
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
