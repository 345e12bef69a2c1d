"""Distinguish files that a worker closed normally from files that were closed when it died.

inotify reports both alike, but Linux closes a dead process's descriptors in numerical order. The
worker therefore keeps two sentinel files open, with a low and a high descriptor. Any file that is
closed between the two was still open when the worker died.
"""

from __future__ import annotations

import atexit
import fcntl
import os
import resource
from contextlib import suppress

_HIGHEST = 4095


def open_in(folder: str) -> None:
    """Open this process's two sentinel files in a directory that the sync service watches."""
    names = [f"{folder}/{os.getpid()}.{end}" for end in ("low", "high")]
    low, second = (os.open(name, os.O_WRONLY | os.O_CREAT, 0o600) for name in names)
    highest = min(_HIGHEST, resource.getrlimit(resource.RLIMIT_NOFILE)[0] - 1)
    handles = [low, fcntl.fcntl(second, fcntl.F_DUPFD_CLOEXEC, highest)]
    os.close(second)

    def leave_to_parent() -> None:
        names.clear()
        while handles:
            with suppress(OSError):
                os.close(handles.pop())

    def end_normally() -> None:
        # Unlink the sentinels, so that inotify does not report closing them on a normal exit.
        for name in names:
            with suppress(OSError):
                os.unlink(name)

    os.register_at_fork(after_in_child=leave_to_parent)
    atexit.register(end_normally)
