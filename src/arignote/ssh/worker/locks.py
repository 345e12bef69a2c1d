"""Make exclusive `flock` locks on `.lock` files in synced directories apply across hosts.

Libraries prepare data under a `FileLock`. Their files are synced in the meantime, so two hosts
holding the lock would delete each other's work. Other kinds of locks only apply within a host.
"""

from __future__ import annotations

import errno
import fcntl
import os
import time
from collections.abc import Callable
from typing import Any

from arignote.ssh.worker.paths import Paths

_RETRY_SECONDS = 0.1


def shared_flock(paths: Paths, original: Callable[[Any, int], None]) -> Callable[..., None]:
    """Return a replacement for `fcntl.flock` that locks `.lock` files across all hosts."""

    def flock(file: Any, operation: int) -> None:
        original(file, operation)
        if not operation & fcntl.LOCK_EX:
            return
        path = paths.within(paths.real(file if isinstance(file, int) else file.fileno())) or ""
        while path.endswith(".lock") and not paths.agent.disk.lock(path):
            original(file, fcntl.LOCK_UN)
            if operation & fcntl.LOCK_NB:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            time.sleep(_RETRY_SECONDS)
            original(file, operation)

    return flock
