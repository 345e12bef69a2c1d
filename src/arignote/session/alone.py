"""Say so if a script ends, and its workers have trained without ever exchanging anything.

`import torch` starts the watch in each worker of `arignote run`, so it also covers scripts that
never call Arignote. Therefore this file imports nothing that torch has not imported already.
"""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from arignote.session.record import of_process, verdict

_SPEAKER = 1
"""The workers cannot ask each other. Worker 1 watches, since worker 0 may be meant to be alone."""
_is_watching = False
_has_joined = False
_had_other_group = False


def watch(rank: int, workers: int, *, has_joined: bool = False) -> None:
    """Watch the optimizers until the script ends; `has_joined` if we have initialized MPI."""
    global _has_joined, _is_watching
    _has_joined = _has_joined or has_joined
    if rank == _SPEAKER and not _is_watching and not of_process.needs_wrapper:
        _is_watching = True
        register_optimizer_step_post_hook(_after_step)
        at_normal_exit(lambda: _warn(workers))


def watch_if_launched() -> None:
    """Call `watch` if this process is a worker that `arignote run` has started."""
    if os.environ.get("ARIGNOTE_STARTED") == str(os.getpid()):
        watch(int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1")))


def note_exchange() -> None:
    """Note that this worker exchanges data with the others."""
    of_process.has_exchanged = True


def at_normal_exit(judge: Callable[[], None]) -> None:
    """Call `judge` when this process ends, unless it has failed."""
    pid = os.getpid()

    @atexit.register
    def at_exit() -> None:
        # A forked child inherits the exit handlers. An uncaught exception sets the attribute.
        if os.getpid() == pid and not hasattr(sys, "last_value"):
            judge()


def _after_step(*_: object) -> None:
    global _had_other_group
    if not torch.compiler.is_compiling() and not of_process.needs_wrapper:
        of_process.steps += 1
        _had_other_group = _had_other_group or _other_group() is not None


def _warn(workers: int) -> None:
    if verdict(of_process) != "no exchange" or _may_have_used_torch() or _may_have_used_mpi():
        return
    sys.stderr.write(
        f"arignote: the {workers} workers made optimizer steps but never exchanged anything, so "
        "each has trained a model of its own: start a script for the Trainer or Accelerate with "
        "--rule bsp, and in a plain loop pass the model and its optimizer to arignote.attach\n"
    )


def _may_have_used_torch() -> bool:
    """Return whether another backend, such as gloo, may have carried something."""
    group = _other_group()
    if group is None:
        return _had_other_group  # Nothing tells what a destroyed group has carried.
    from arignote.base import internals

    dist: Any = torch.distributed
    try:
        return bool(dist.get_pg_count() > 1 or internals.collectives_so_far(group))
    except (AttributeError, RuntimeError):
        return True


def _may_have_used_mpi() -> bool:
    """Return whether the script or a library may have called MPI by itself."""
    if "horovod" in sys.modules:
        return True
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is None:
        return False
    if not _has_joined:
        return True
    # We have imported mpi4py ourselves, so it only counts if another module refers to it.
    return any(
        value is mpi or value is mpi.COMM_WORLD or value is sys.modules["mpi4py"]
        for name, module in list(sys.modules.items())
        if type(module) is ModuleType and name.partition(".")[0] not in ("arignote", "mpi4py")
        for value in list(vars(module).values())
    )


def _other_group() -> Any:
    """Return torch's default process group, unless there is none or it has our backend."""
    dist = torch.distributed
    if dist.is_available() and dist.is_initialized() and dist.get_backend() != "arignote":
        return dist.group.WORLD
    return None
