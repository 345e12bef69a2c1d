"""Find stale cache files on a remote host that the user has deleted or rebuilt locally.

Caches are not copied, so each host fills its own. A user who deletes a cache expects the next run
to prepare the data again, so remote hosts must not keep training on the old version.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from arignote.ssh.disk.listing import is_gone

_MOST_PATHS = 10_000
_SELF_CHECKING = "__pycache__"


def describe(root: Path, caches: Iterable[str], record: Path) -> tuple[list[str], float]:
    """Return the paths in a remote host's cache directories, and their idle time in seconds."""
    waiting = deque(path for path in caches if Path(path).name != _SELF_CHECKING)
    paths = list(waiting)
    while waiting and len(paths) < _MOST_PATHS:
        folder = waiting.popleft()
        with suppress(OSError), os.scandir(root / folder) as entries:
            for entry in entries:
                paths.append(f"{folder}/{entry.name}")
                waiting += paths[-1:] if entry.is_dir(follow_symlinks=False) else []
    idle_seconds = time.time() - record.stat().st_mtime if record.exists() else 0.0
    return paths[:_MOST_PATHS], idle_seconds


def outdated(root: Path, paths: Sequence[str], idle_seconds: float) -> list[str]:
    """Return the remote cache paths that the user has since deleted or modified locally."""
    used_at = time.time() - idle_seconds

    def is_outdated(path: Path) -> bool:
        with suppress(OSError):
            if path.is_file() and path.stat().st_mtime > used_at:
                return True
        return is_gone(path)

    plain = (path for path in paths if not path.startswith("/") and ".." not in path.split("/"))
    return [path for path in plain if is_outdated(root / path)]
