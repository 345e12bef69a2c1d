"""Kill all processes that a host's agent has started, including orphaned descendants."""

from __future__ import annotations

import ctypes
import os
import time
from contextlib import suppress

import psutil

from arignote.base.trackers import TRACKER_SECONDS, is_tracker

_PR_SET_CHILD_SUBREAPER = 36
_DYING_SECONDS = 10.0
"""How long to wait for killed processes. A process that is stuck in a driver may never exit."""
_LOOK_SECONDS = 0.02


def adopt_orphans() -> None:
    """Make this process a subreaper, so that it becomes the parent of orphaned descendants."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def end_descendants(patience_seconds: float = 0.0, *, spared: int | None = None) -> None:
    """Wait up to `patience_seconds` for all descendants but `spared` to exit, then kill them."""
    kill_at = time.monotonic() + patience_seconds
    while time.monotonic() < kill_at + _DYING_SECONDS:
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        children = psutil.Process().children(recursive=True)
        if not (left := [child for child in children if child.pid != spared]):
            return
        for process in left if time.monotonic() >= kill_at else ():
            if time.monotonic() > kill_at + TRACKER_SECONDS or not is_tracker(process):
                with suppress(psutil.Error):
                    process.kill()
        time.sleep(_LOOK_SECONDS)
