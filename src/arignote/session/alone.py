"""Say so if a script ends, and its workers have trained without ever exchanging anything.

`import torch` starts the watch in each worker of `arignote run`, so it also covers scripts that
never call Arignote. Therefore this file imports nothing that torch has not imported already.
"""

from __future__ import annotations

import atexit
import os
import sys
from types import ModuleType
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

_SPEAKER = 1
"""The workers cannot ask each other. Worker 1 watches, since worker 0 may be meant to be alone."""


class _Watch:
    """What this process has done so far."""

    workers = 0
    """The number of workers; 0 unless this process watches."""
    has_joined = False
    has_stepped = False
    has_exchanged = False
    has_other_group = False

    def after_step(self, *_: object) -> None:
        if not torch.compiler.is_compiling():
            self.has_stepped = True
            self.has_other_group = self.has_other_group or _other_group() is not None

    def at_exit(self, pid: int) -> None:
        if os.getpid() != pid:
            return  # A forked child has inherited the exit handlers.
        # Python sets this attribute when it reports an uncaught exception.
        has_failed = hasattr(sys, "last_value")
        if has_failed or self.has_exchanged or not self.has_stepped:
            return
        if self._may_have_used_torch() or self._may_have_used_mpi():
            return
        sys.stderr.write(
            f"arignote: the {self.workers} workers made optimizer steps but never exchanged "
            "anything, so each has trained a model of its own: start a script for the Trainer or "
            "Accelerate with --rule bsp, and in a plain loop pass the model and its optimizer to "
            "arignote.attach\n"
        )

    def _may_have_used_torch(self) -> bool:
        """Return whether another backend, such as gloo, may have carried something."""
        group = _other_group()
        if group is None:
            return self.has_other_group  # Nothing tells what a destroyed group has carried.
        from arignote.base import internals

        dist: Any = torch.distributed
        try:
            return bool(dist.get_pg_count() > 1 or internals.collectives_so_far(group))
        except (AttributeError, RuntimeError):
            return True

    def _may_have_used_mpi(self) -> bool:
        """Return whether the script or a library may have called MPI by itself."""
        if "horovod" in sys.modules:
            return True
        mpi = sys.modules.get("mpi4py.MPI")
        if mpi is None:
            return False
        if not self.has_joined:
            return True
        # We have imported mpi4py ourselves, so it only counts if another module refers to it.
        return any(
            value is mpi or value is mpi.COMM_WORLD or value is sys.modules["mpi4py"]
            for name, module in list(sys.modules.items())
            if type(module) is ModuleType and name.partition(".")[0] not in ("arignote", "mpi4py")
            for value in list(vars(module).values())
        )


_watch = _Watch()


def _other_group() -> Any:
    """Return torch's default process group, unless there is none or it has our backend."""
    dist = torch.distributed
    if not dist.is_available() or not dist.is_initialized():
        return None
    if dist.get_backend() == "arignote":
        return None
    return dist.group.WORLD


def watch(rank: int, workers: int, *, has_joined: bool = False) -> None:
    """Watch this worker's optimizers until the script ends.

    Args:
        has_joined: whether Arignote has initialized MPI in this process.
    """
    _watch.has_joined = _watch.has_joined or has_joined
    if rank == _SPEAKER and not _watch.workers:
        _watch.workers = workers
        register_optimizer_step_post_hook(_watch.after_step)
        atexit.register(_watch.at_exit, os.getpid())


def watch_if_launched() -> None:
    """Call `watch` if this process is a worker that `arignote run` has started."""
    if os.environ.get("ARIGNOTE_STARTED") == str(os.getpid()):
        rank = int(os.environ.get("RANK", "0"))
        workers = int(os.environ.get("WORLD_SIZE", "1"))
        watch(rank, workers)


def note_exchange() -> None:
    """Note that this worker exchanges data with the others."""
    _watch.has_exchanged = True
