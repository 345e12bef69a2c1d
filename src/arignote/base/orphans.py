"""End a process when its parent dies."""

from __future__ import annotations

import ctypes
import os
import sys

_PR_SET_PDEATHSIG = 1
_SIGKILL = 9
"""Windows has no `signal.SIGKILL`, but must import this module to report that Linux is required."""


def prepare_fork_server(worker: int) -> None:
    """Make this fork server of `multiprocessing`, and the processes it forks, die with a worker."""
    from multiprocessing.util import register_after_fork

    die_with_parent(parent=worker)
    server = os.getpid()

    def in_child(_: object) -> None:
        if os.getppid() == server:
            die_with_parent(parent=server)

    register_after_fork(prepare_fork_server, in_child)


def die_with_parent(number: int = _SIGKILL, parent: int | None = None) -> None:
    """Ask the kernel to send this process signal `number` when its parent dies (Linux only).

    Pass the parent's process ID as `parent` if it is known, since it may die before this call.
    """
    if sys.platform != "linux":
        return
    parent = os.getppid() if parent is None else parent
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, number)
    if os.getppid() != parent:
        # It died before the call, so there will be no signal.
        os._exit(1)
