"""Find what a mirror's caches have kept, although the user has deleted or rebuilt it.

Caches are not copied, so each host fills its own. A user who deletes one expects that the next run
prepares the data anew, and must not train with an old version on another host.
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
    """On the mirror's host: return the upper paths of its caches, and the time since their use."""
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
    """On the launcher's host: return the paths that are missing here, or were written since."""
    used_at = time.time() - idle_seconds

    def is_outdated(path: Path) -> bool:
        with suppress(OSError):
            if path.is_file() and path.stat().st_mtime > used_at:
                return True
        return is_gone(path)

    plain = (path for path in paths if not path.startswith("/") and ".." not in path.split("/"))
    return [path for path in plain if is_outdated(root / path)]
