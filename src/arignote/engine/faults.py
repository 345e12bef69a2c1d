"""Inject faults, such as crashes and hangs, into workers for `arignote chaos`.

The environment variable ARIGNOTE_FAULTS points to a directory with the faults of a run as JSON.
Each fault is injected once, when its worker has reached the given step and calls one of the methods
in `POINTS`. The worker first creates a file `fault-ID` in that directory, so that the fault is not
repeated after a restart.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial, wraps
from importlib import import_module
from pathlib import Path
from typing import Any

from arignote.base.control import RESIZE_REQUEST
from arignote.base.env_vars import own_rank

VARIABLE = "ARIGNOTE_FAULTS"
_PLAN = "plan.json"
POINTS = {
    "exchange": (
        "arignote.exchange.exchange:Exchange.mean_",
        "arignote.exchange.routes.shm:SharedMemory.all_gather_",
        "arignote.rules.parameter_server:ParameterServerRule.push_pull",
        "arignote.rules.gossip:Gossip.send",
        "arignote.exchange.tree:TreeSum.reduce_scatter_",
    ),
    "update": (
        "arignote.replica.torch_replica:TorchReplica.update",
        "arignote.replica.module_replica:ModuleReplica.update",
    ),
    "validation": ("arignote.trainer.loop:Trainer._validate",),
    "checkpoint": ("arignote.engine.checkpoints:CheckpointStore.save",),
    "copy": ("arignote.engine.memory:MemoryStore.save",),
    "restart": ("arignote.trainer.saving:Saver.resume",),
}
"""The places where a fault can happen, each with its methods."""
MOMENTS = ("before", "inside", "after")
TWO = "two at once"
"""Two workers are killed at the same moment."""
KINDS = ("kill", TWO, "segfault", "exit", "error", "pause", "hang", "fork server", "mpirun")
SCRIPT_KINDS = ("kill", TWO, "segfault", "exit", "pause")
"""Faults for user scripts, which do not restart after errors and choose their own timeout."""
SCRIPT_POINTS = ("exchange", "update", "copy")
RESIZES = {"leave": -1, "join": 1}
"""Faults that change the worker count. Results stay bitwise identical only with logical workers."""
RUN = "run"
"""The name of the run directory inside the fault directory."""


@dataclass(frozen=True)
class Fault:
    """A planned fault: its kind, the target rank, and when and where it is injected."""

    id: int
    rank: int
    step: int
    """The fault is injected at the first matching call after this step."""
    point: str
    """One of `POINTS`."""
    moment: str
    """One of `MOMENTS`, relative to the call."""
    kind: str
    """One of `KINDS` or `RESIZES`, except `TWO`, which is two faults."""

    def __str__(self) -> str:
        return f"{self.kind} of worker {self.rank}, {self.moment} {self.point}, step {self.step}"


def write_plan(folder: Path, faults: list[Fault]) -> None:
    """Write the planned faults to `folder`, the directory that ARIGNOTE_FAULTS will point to."""
    (folder / _PLAN).write_text(json.dumps([asdict(fault) for fault in faults]))


def happened(folder: Path) -> dict[int, float]:
    """Return the Unix timestamp of each fault that has been injected, keyed by fault ID."""
    return {int(path.name.split("-")[1]): path.stat().st_mtime for path in folder.glob("fault-*")}


def folder_under_chaos(folder: Path) -> Path:
    """Return a script's checkpoint directory, redirected per run under `arignote chaos`."""
    if VARIABLE not in os.environ:
        return folder
    return Path(os.environ[VARIABLE], "saved", *folder.resolve().parts[1:])


def install() -> None:
    """Patch the methods listed in `POINTS` so that they trigger this worker's planned faults."""
    folder = Path(os.environ[VARIABLE])
    rank = int(own_rank())
    plan = [Fault(**fault) for fault in json.loads((folder / _PLAN).read_text())]
    # If workers have left, the remaining ones inherit their faults.
    workers = int(os.environ.get("ARIGNOTE_WORKERS", sys.maxsize))
    mine = [fault for fault in plan if fault.rank % workers == rank]
    step = 0

    def count(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def counted(log: Any, number: int, *arguments: Any, **options: Any) -> Any:
            nonlocal step
            step = number
            return method(log, number, *arguments, **options)

        return counted

    def wrap(point: str, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def wrapped(*arguments: Any, **options: Any) -> Any:
            here = [f for f in mine if f.point == point and f.step <= step]
            if point == "restart" and not happened(folder):
                # This is the first start. Only fault 0 may happen now, and so cause a restart.
                here = [f for f in here if f.id == 0]
            due = next((f for f in here if _claim(folder, f)), None)
            if due is None:
                return method(*arguments, **options)
            if due.moment == "before":
                _happen(due)
            elif due.moment == "inside":
                # The call releases the GIL most of the time, so a timer can fire during it.
                delay = random.Random(due.id).uniform(0, 0.002)
                threading.Timer(delay, _happen, [due]).start()
            result = method(*arguments, **options)
            if due.moment == "after":
                _happen(due)
            return result

        return wrapped

    # Every entry point reports its steps to the event log, so we read the step number there.
    _replace("arignote.engine.events:EventLog.step", count)
    for point, methods in POINTS.items():
        for method in methods:
            _replace(method, partial(wrap, point))


def _replace(method: str, change: Callable[[Any], Any]) -> None:
    """Replace the method given as "module:Class.method" with `change(method)`."""
    module, _, path = method.partition(":")
    owner, name = path.split(".")
    target = getattr(import_module(module), owner)
    setattr(target, name, change(getattr(target, name)))


def _claim(folder: Path, fault: Fault) -> bool:
    """Record that `fault` happens now, or return False if it has happened before."""
    try:
        (folder / f"fault-{fault.id}").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def _ask_for_resize(change: int) -> None:
    """Ask the launcher to change the number of workers. When shrinking, kill this worker too."""
    launch = {"workers": int(os.environ["ARIGNOTE_WORKERS"]) + change}
    folder = Path(os.environ[VARIABLE])
    # The request is renamed into place, so that the launcher never reads half of it.
    temporary = folder / f"{os.getpid()}.json"
    temporary.write_text(json.dumps({"id": "chaos", "launch": launch}))
    temporary.replace(folder / RUN / RESIZE_REQUEST)
    if change < 0:
        os.kill(os.getpid(), signal.SIGKILL)
    # Give the launcher time to see the request, even in a very short run.
    time.sleep(0.2)


def _happen(fault: Fault) -> None:
    pid = os.getpid()
    if fault.kind == "kill":
        os.kill(pid, signal.SIGKILL)
    elif fault.kind in RESIZES:
        _ask_for_resize(RESIZES[fault.kind])
    elif fault.kind == "segfault":
        os.kill(pid, signal.SIGSEGV)
    elif fault.kind == "exit":
        os._exit(0)
    elif fault.kind == "error":
        raise MemoryError(f"fault {fault.id} injected by arignote chaos")
    elif fault.kind == "hang":
        os.kill(pid, signal.SIGSTOP)
    elif fault.kind == "pause":
        # A stopped process cannot wake itself, so another one does.
        subprocess.Popen(["/bin/sh", "-c", f"sleep 1; kill -CONT {pid}"], start_new_session=True)
        os.kill(pid, signal.SIGSTOP)
    elif fault.kind == "fork server":
        os.kill(os.getppid(), signal.SIGKILL)
        # This worker dies with the fork server, but not immediately.
        time.sleep(5)
    elif fault.kind == "mpirun":
        # The two processes of the fork server are between this worker and `arignote chaos`.
        import psutil

        for process in psutil.Process().parents()[2].children(recursive=True):
            if process.name().startswith(("mpi", "prte")):
                process.kill()
