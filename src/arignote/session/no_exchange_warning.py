"""Warn during training and at exit if a script's workers train without ever communicating.

`import torch` starts this check in each worker of `arignote run`, so it also covers scripts that
never call Arignote. This module therefore imports no package that torch has not already imported.
"""

from __future__ import annotations

import atexit
import json
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from traceback import walk_stack
from types import ModuleType
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from arignote.base import control, wording
from arignote.base.env_vars import HOSTS_VARIABLE
from arignote.base.errors import UserError, sentences
from arignote.base.log import on_own_line
from arignote.base.mpi_advice import how_to_use_mpi
from arignote.session.record import of_process, verdict

_SPEAKER = 1
"""The rank that runs the check. It is not rank 0, which may train alone on purpose."""
_STEPS = 5
"""A script may make a few steps before it joins the others, for example to try a batch size."""
_SECONDS_WITH_GROUP = 60.0
"""A script that has a process group may first train something else, or exchange only rarely."""
_first_step = 0.0
_has_looked = False
_said = ""
_is_watching = False
_has_joined = False
_had_other_group = False


def watch(rank: int, *, has_joined: bool = False) -> None:
    """Watch optimizer steps until exit. Pass `has_joined` if Arignote has initialized MPI."""
    global _has_joined, _is_watching
    _has_joined = _has_joined or has_joined
    if rank == _SPEAKER and not _is_watching and not of_process.needs_wrapper:
        _is_watching = True
        register_optimizer_step_post_hook(_after_step)
        at_normal_exit(_at_end)


def watch_if_launched() -> None:
    """Call `watch` if this process is a worker that `arignote run` has started."""
    if os.environ.get("ARIGNOTE_STARTED") == str(os.getpid()):
        watch(int(os.environ.get("RANK", "0")))


def note_exchange() -> None:
    """Record that this worker exchanges data with the other workers."""
    of_process.has_exchanged = True


def at_normal_exit(judge: Callable[[], None]) -> None:
    """Register `judge` to run when this process exits without an uncaught exception."""
    pid = os.getpid()

    @atexit.register
    def at_exit() -> None:
        # A forked child inherits the exit handlers. An uncaught exception sets the attribute.
        if os.getpid() == pid and not hasattr(sys, "last_value"):
            judge()


def why_no_group() -> str:
    """Guess why a training script has no process group, and return advice for the warning."""
    state: Any = sys.modules.get("accelerate.state")
    if not of_process.needs_wrapper and getattr(state, "is_initialized", bool)():
        return wording.ACCELERATE_NEEDS_RULE
    for frame, _ in walk_stack(sys._getframe()):
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in ("torch", "arignote"):
            with suppress(OSError):
                source = Path(frame.f_code.co_filename).read_bytes()
                if b"DistributedDataParallel" in source or b"init_process_group" in source:
                    return wording.DDP_IS_OFF
    return wording.NO_DDP


def _after_step(*_: object) -> None:
    global _first_step, _had_other_group, _has_looked
    if torch.compiler.is_compiling() or of_process.needs_wrapper:
        return
    of_process.steps += 1
    if of_process.steps == 1:
        control.mark(control.STEPPED)
    _had_other_group = _had_other_group or _other_group() is not None
    # A script that calls Arignote itself may have a rule with rare exchanges.
    if _has_looked or _calls_arignote():
        return
    _first_step = _first_step or time.monotonic()
    may_wait = _had_other_group and time.monotonic() < _first_step + _SECONDS_WITH_GROUP
    if of_process.steps >= _STEPS and not may_wait:
        _has_looked = True
        if _is_alone() and not of_process.has_warned:
            _say()


def _calls_arignote() -> bool:
    """Return whether the script has joined the run itself, and not through a forwarded group."""
    return of_process.rank is None and (_has_joined or "ARIGNOTE_JOINED" in os.environ)


def _at_end() -> None:
    if _is_alone():
        control.mark(control.ALONE)
        # Over ssh, the launcher prints the final warning.
        if not (of_process.has_warned and "TORCHELASTIC_RUN_ID" in os.environ):
            _say()


def _is_alone() -> bool:
    if verdict(of_process) != "no exchange":
        return False
    return not (_may_have_used_torch() or (_may_have_used_mpi() and not _is_over_ssh()))


def _is_over_ssh() -> bool:
    """Return whether the run was launched over ssh, where MPI connects no worker to another."""
    return HOSTS_VARIABLE in os.environ


def _say() -> None:
    global _said
    if _is_over_ssh() and _may_have_used_mpi():
        _stop_for_mpi()
    of_process.has_warned = True
    if _calls_arignote():
        _said = wording.NOT_ATTACHED
    _said = _said or (wording.NO_WRAPPER if _had_other_group else why_no_group())
    sys.stderr.write(on_own_line(f"arignote: {wording.alone(_said)}\n"))


def _stop_for_mpi() -> None:
    from arignote.base import failure

    hosts = json.loads(os.environ[HOSTS_VARIABLE])
    problem = (
        "the workers are not training together, because the script uses MPI, which cannot connect "
        "workers that were launched over ssh."
    )
    advice = how_to_use_mpi(sum(workers for _, workers in hosts), len(hosts))
    failure.report_and_exit(UserError(sentences(problem, advice)), _SPEAKER)


def _may_have_used_torch() -> bool:
    """Return whether another backend, such as gloo, may have been used to communicate."""
    group = _other_group()
    if group is None:
        return _had_other_group  # A destroyed group cannot be inspected.
    from arignote.base import internals

    dist: Any = torch.distributed
    try:
        # Creating a forwarded group takes one barrier.
        ours = int(of_process.rank is not None)
        return bool(dist.get_pg_count() > 1 or internals.collectives_so_far(group) > ours)
    except AttributeError, RuntimeError:
        return True


def _may_have_used_mpi() -> bool:
    """Return whether the script or a library may have called MPI by itself."""
    if "horovod" in sys.modules:
        return True
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is None:
        return False
    if not (_has_joined or _is_over_ssh()):
        return True
    # We or Lightning may have imported mpi4py, so it only counts if another module refers to it.
    return any(
        value is mpi or value is mpi.COMM_WORLD or value is sys.modules["mpi4py"]
        for name, module in list(sys.modules.items())
        if type(module) is ModuleType and name.partition(".")[0] not in ("arignote", "mpi4py")
        for value in list(vars(module).values())
    )


def _other_group() -> Any:
    """Return torch's default process group, or None if it is missing or uses Arignote's backend."""
    dist = torch.distributed
    if dist.is_available() and dist.is_initialized() and dist.get_backend() != "arignote":
        return dist.group.WORLD
    return None
