"""Make `fork` the default start method in the workers of `arignote run`, and make forking safe.

Since Python 3.14, a DataLoader starts its processes from a fork server. Such a process has no
process group, so a dataset that asks `torch.distributed` for its rank silently gives all samples to
every worker. Most training scripts were written for `fork`.

A forked child has a copy of the worker's locks, sockets and objects, but none of its threads.
`_fork` keeps the child from waiting for those threads. The modules in `ssh/worker` reset their own
state after a fork, and `multiprocessing` drops the worker's exit handlers.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import io
import os
import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import cache, wraps
from typing import Any

from arignote.base.errors import UserError
from arignote.base.internals import registry
from arignote.base.internals.imports import after_import
from arignote.base.own_builtins import between_imports

_OMP_PAUSE_SOFT = 1
_own_filter: list[object] = []


@cache
def install() -> None:
    """Permanently patch `os.fork` and the default start method."""
    original = os.fork
    registry.replace(os, "fork", wraps(original)(lambda: _fork(original)))
    after_import("multiprocessing", _prefer_fork)


def _prefer_fork() -> None:
    """Change only the default, so that a script can still call `set_start_method`."""
    default = sys.modules["multiprocessing.context"]._default_context
    # Python determines its default lazily. If it has done so, a script has used `multiprocessing`
    # without choosing a start method, for example to create a lock before it imported torch.
    is_lazy = hasattr(type(default), "_default_context")
    if is_lazy and default._actual_context is vars(default).get("_default_context"):
        default.set_start_method(None, force=True)
    registry.replace(default, "_default_context", default.get_context("fork"))


def _fork(original: Callable[[], int]) -> int:
    _hide_warning()
    _stop_openmp_threads()
    with between_imports():
        pid = original()
        if not pid:
            # The destructors of the worker's garbage may join threads, use sockets or call CUDA.
            gc.freeze()
    if not pid:
        # If the child exits normally, Triton would report frozen objects as memory leaks.
        atexit.register(gc.unfreeze)
        _unlock_streams()
        _refuse_collectives()
    return pid


def _hide_warning() -> None:
    """Ignore Python's warning about forking with threads, even if the script has added filters."""
    # Any change to the filters makes Python repeat the warnings that it has already shown.
    if not _own_filter or list(warnings.filters[:1]) != _own_filter:
        warnings.filterwarnings("ignore", ".* is multi-threaded", DeprecationWarning, __name__)
        _own_filter[:] = warnings.filters[:1]


def _stop_openmp_threads() -> None:
    """Stop this thread's OpenMP pool until its next use, or the child would wait for it."""
    with suppress(AttributeError):
        ctypes.CDLL(None).omp_pause_resource_all(_OMP_PAUSE_SOFT)


def _unlock_streams() -> None:
    """Give stdout and stderr new locks, because another thread may have been writing a message."""
    for stream in (sys.__stdout__, sys.__stderr__):
        with suppress(OSError, ValueError):
            if type(buffer := getattr(stream, "buffer", None)) is io.BufferedWriter:
                io.BufferedWriter.__init__(buffer, buffer.raw)


def _refuse_collectives() -> None:
    """Make collectives on the worker's groups fail, because they would hang or mix up messages."""
    dist: Any = sys.modules.get("torch.distributed")
    if not (hasattr(dist, "is_initialized") and dist.is_initialized()):
        return
    from arignote.base.internals.ddp import Collective, patches_of_collectives

    inherited = dist.group.WORLD

    def around(call: Collective, run: Callable[[], Any]) -> Any:
        if dist.group.WORLD is inherited:
            raise UserError(
                f"{call.name} was called in a forked process, such as a DataLoader worker. Such a "
                "process can read its rank, but it cannot communicate. Move the call to the main "
                "process, or set num_workers=0."
            )
        return run()

    for patch in patches_of_collectives(around):
        patch.hold()
