"""Tell a worker from its child processes, which inherit the variables that give it its rank.

A child that joined under that rank would hang, or end the run. So the worker leaves its process
id in the environment, and a child behaves by what it is:

- a process of `multiprocessing`, such as a loader's, has its worker's rank but cannot communicate,
- any other program is a run of its own, with one worker.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
import zlib
from multiprocessing.util import register_after_fork
from typing import NamedTuple

from arignote.base.control import die_with_parent
from arignote.comm.process_groups import TORCHRUN_VARIABLE

_JOINED = "ARIGNOTE_JOINED"
"""Set by a worker when it joins: its process id, its job, and its `Identity`."""
STARTED = "ARIGNOTE_STARTED"
"""Set by `launch/ranks.py` to the process id of the script that `arignote run` starts."""
_JOB = (
    *("ARIGNOTE_CONTROL", "PMIX_NAMESPACE", "PMI_FD", "PMI_PORT", "SLURM_STEP_ID", STARTED),
    "TORCHELASTIC_ERROR_FILE",
)
"""Variables that change if a worker starts a whole run of its own."""


class Identity(NamedTuple):
    """A worker's place in its run."""

    rank: int
    size: int
    local_rank: int


def _job() -> int:
    return zlib.crc32(repr([os.environ.get(name) for name in _JOB]).encode())


def announce(identity: Identity) -> None:
    """Let the children of this process know that it is the worker."""
    os.environ[_JOINED] = " ".join(map(str, (os.getpid(), _job(), *identity)))


def prepare_forks(*, has_launcher: bool) -> None:
    """Let what `multiprocessing` forks, such as a loader, outlive SIGUSR1 but not this worker.

    MPI's launchers send the request to save to all processes of a worker, and torch raises an error
    if a loader's process ends. They report a dead worker only when its children have ended too.
    """
    worker, main = os.getpid(), threading.main_thread().ident

    def in_child(_: object) -> None:
        if signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        # The kernel would also end the child with any other thread that has forked it.
        if has_launcher and os.getppid() == worker and threading.get_ident() == main:
            die_with_parent(parent=worker)

    # Other children may be meant to go on after the script's end.
    register_after_fork(prepare_forks, in_child)


def _joined_parent() -> Identity | None:
    """Return the identity of the worker whose child this process is, if that has joined its run."""
    if _JOINED not in os.environ:
        return None
    pid, job, *identity = map(int, os.environ[_JOINED].split())
    return Identity(*identity) if pid != os.getpid() and job == _job() else None


def _is_of_multiprocessing() -> bool:
    # While such a process imports the main module, it does not know its parent yet.
    importing = getattr(multiprocessing.current_process(), "_inheriting", False)
    return importing or multiprocessing.parent_process() is not None


def is_helper() -> bool:
    """Return whether a worker has started this process with `multiprocessing`."""
    return _joined_parent() is not None and _is_of_multiprocessing()


def is_run_of_its_own() -> bool:
    """Return whether a worker has started this process as another program."""
    return _joined_parent() is not None and not _is_of_multiprocessing()


def identity_without_joining() -> Identity | None:
    """Return the identity of a child process; None if this process may be the worker itself."""
    if (parent := _joined_parent()) is not None:
        return parent if _is_of_multiprocessing() else Identity(0, 1, 0)
    is_under_torchrun = TORCHRUN_VARIABLE in os.environ and _is_of_multiprocessing()
    if not is_under_torchrun and os.environ.get(STARTED, str(os.getpid())) == str(os.getpid()):
        return None
    # The script has not joined yet. It may do so later, or leave that to this process.
    return Identity(*(int(os.environ.get(n, "0")) for n in ("RANK", "WORLD_SIZE", "LOCAL_RANK")))
