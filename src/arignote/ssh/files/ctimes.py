"""Make the newest files on a remote host have the same ctime order as their local originals.

Scripts resume from `max(checkpoints, key=os.path.getctime)`. A ctime cannot be set, but any
metadata change updates it. The kernel's clock may tick only every 4 ms, so we limit the number of
files.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk.listing import Listing, Type, parent_of
from arignote.ssh.disk.tree import Tree, totals, unpacked

_MOST_LOOKED_AT = 20_000
_MOST_ORDERED = 100
"""We order this many of the newest files, plus this many that are the newest of a similar group."""
_MOST_TICK_SECONDS = 0.02
_DIGITS = re.compile(r"\d+")


def put_in_order(root: Path, original: Tree) -> list[str]:
    """Touch files under `root` to match the ctime order in `original`; return the touched paths."""
    entries = _of_newest_folders(original)
    paths = sorted(entries, key=lambda path: entries[path].ctime_ns)
    kinds: dict[tuple[str, ...], list[str]] = {}
    for path in paths:
        folder, suffix = parent_of(path), os.path.splitext(path)[1]  # noqa: PTH122
        for kind in ((_DIGITS.sub("0", path),), (folder, suffix), (folder, "/")):
            kinds.setdefault(kind, []).append(path)
    newest_of_kinds = {members[-1] for members in kinds.values() if len(members) > 1}
    chosen = {*paths[-_MOST_ORDERED:], *[p for p in paths if p in newest_of_kinds][-_MOST_ORDERED:]}
    latest = max((_ctime(root / path) for path in paths if path not in chosen), default=0)
    renewed: list[str] = []
    for path in filter(chosen.__contains__, paths):
        deadline = time.monotonic() + _MOST_TICK_SECONDS
        while 0 < _ctime(root / path) <= latest and time.monotonic() < deadline:
            if renewed[-1:] == [path]:
                time.sleep(0.001)
            renewed.append(path)
            with suppress(OSError):
                status = (root / path).stat()
                os.utime(root / path, ns=(status.st_atime_ns, status.st_mtime_ns))
        latest = max(latest, _ctime(root / path))
    return renewed


def _of_newest_folders(tree: Tree) -> Listing:
    sums = {folder: totals(packed) for folder, packed in tree.items()}
    folders, room = [], _MOST_LOOKED_AT
    for folder in sorted(sums, key=lambda path: -sums[path][2]):
        # Skip large dataset directories, so that they do not use up the budget.
        if sums[folder][0] <= room / 10:
            folders.append(folder)
            room -= sums[folder][0]
    return {
        path: entry for path, entry in unpacked(tree, folders).items() if entry.type != Type.SYMLINK
    }


def _ctime(path: Path) -> int:
    with suppress(OSError):
        # A placeholder is a dangling symlink, so `stat` fails for it.
        return path.stat().st_ctime_ns
    return 0
