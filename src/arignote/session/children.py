"""Distinguish a worker from its child processes, which inherit its rank from the environment.

A child process that joined the run with that rank would hang or end the run. The worker therefore
stores its pid in the environment, so that a child can recognize its role:

- a `multiprocessing` child, such as a DataLoader worker, has the same rank but cannot communicate,
- any other program is treated as a separate single-worker run.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
from multiprocessing.util import register_after_fork
from typing import NamedTuple

from arignote.base.env_vars import JOINED_VARIABLE, OF_JOB, checksum
from arignote.base.internals.patches import patch_of_spawned_commands
from arignote.base.orphans import die_with_parent
from arignote.comm.process_groups import rendezvous_without_mpi, started_by_mpi
from arignote.comm.rendezvous import size_in_variables

STARTED = "ARIGNOTE_STARTED"
"""`launch/ranks.py` sets this to the process id of the script that `arignote run` starts."""
_TORCHRUN = "TORCHELASTIC_ERROR_FILE"
"""An environment variable that changes if a worker starts torchrun."""
_PLACE = ("RANK", "WORLD_SIZE", "LOCAL_RANK")
UNKNOWN = -1
"""The placeholder for a local rank that is not known until the worker joins the run."""


class Identity(NamedTuple):
    """A worker's rank, world size and local rank."""

    rank: int
    size: int
    local_rank: int


of_trainer: Identity | None = None
"""The identity of an `arignote train` worker, whose model may ask for it while the others wait."""


def announce(identity: Identity) -> None:
    """Store this worker's pid, job and rank in the environment for its child processes to read."""
    numbers = os.getpid(), checksum(*OF_JOB), checksum(_TORCHRUN), *identity
    os.environ[JOINED_VARIABLE] = " ".join(map(str, numbers))


def prepare_forks(*, has_launcher: bool) -> None:
    """Make processes forked by `multiprocessing` ignore SIGUSR1 and exit with this worker.

    MPI launchers send SIGUSR1, the request to save a checkpoint, to all processes of a worker, and
    torch raises an error if a DataLoader process dies. These launchers also report a dead worker
    only after its children have exited.
    """
    worker = os.getpid()
    main = threading.main_thread().ident

    def in_child(_: object) -> None:
        if signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        # The parent-death signal fires when the forking thread exits, so require the main thread.
        if has_launcher and os.getppid() == worker and threading.get_ident() == main:
            die_with_parent(parent=worker)

    # Only affect `multiprocessing` children, since others may be meant to outlive the script.
    register_after_fork(prepare_forks, in_child)

    # With the start method `forkserver`, the processes inherit that server's state instead.
    def for_server(word: str) -> str:
        if "from multiprocessing.forkserver import main" not in word or os.getpid() != worker:
            return word
        if has_launcher and threading.get_ident() == main:
            word = f"import arignote.base.orphans as o; o.prepare_fork_server({worker}); {word}"
        return f"import signal; signal.signal(signal.SIGUSR1, signal.SIG_IGN); {word}"

    patch_of_spawned_commands(for_server).hold()


def _joined_parent() -> Identity | None:
    """Return the parent worker's identity if this is a child of a worker that has joined a run."""
    if JOINED_VARIABLE not in os.environ:
        return None
    pid, job, torchrun, *identity = map(int, os.environ[JOINED_VARIABLE].split())
    if pid == os.getpid() or job != checksum(*OF_JOB):
        return None
    # Workers of a nested torchrun can form a new gloo group. Under MPI they keep the parent's rank.
    if torchrun != checksum(_TORCHRUN) and size_in_variables() > 1 and not started_by_mpi():
        return None
    return Identity(*identity)


def _is_of_multiprocessing() -> bool:
    # While such a process imports the main module, it does not know its parent yet.
    importing = getattr(multiprocessing.current_process(), "_inheriting", False)
    return importing or multiprocessing.parent_process() is not None


def is_helper() -> bool:
    """Return whether a worker has started this process with `multiprocessing`."""
    return _joined_parent() is not None and _is_of_multiprocessing()


def is_run_of_its_own() -> bool:
    """Return whether a worker has started this process as a separate program."""
    return _joined_parent() is not None and not _is_of_multiprocessing()


def identity_without_joining() -> Identity | None:
    """Return the rank and world size if they are known before joining the run, or else None."""
    if of_trainer is not None:
        return of_trainer
    parent = _joined_parent()
    if parent is not None:
        if _is_of_multiprocessing():
            return parent
        return Identity(rank=0, size=1, local_rank=0)
    # The script has not joined yet. It may do so later, or leave that to this process.
    if os.environ.get(STARTED, str(os.getpid())) != str(os.getpid()):
        return Identity(*(int(os.environ.get(name, "0")) for name in _PLACE))
    if not _is_of_multiprocessing():
        return None
    rendezvous = rendezvous_without_mpi()
    if rendezvous is None:
        return None
    # After `mp.spawn`, the variables may describe the parent, and not the process group.
    rank, size, local_rank = (os.environ.get(name, "") for name in _PLACE)
    describe_group = rank == str(rendezvous.rank) and size == str(rendezvous.size)
    if describe_group and local_rank.isdecimal():
        return Identity(rendezvous.rank, rendezvous.size, int(local_rank))
    return Identity(rendezvous.rank, rendezvous.size, UNKNOWN)
