"""Detect scripts in which each host creates a separate process group and trains in isolation.

This happens if a script calls `mp.spawn`, or takes its world size from the local GPU count. In both
cases, a worker other than worker 0, or a child of that worker, joins a group as rank 0.
"""

from __future__ import annotations

import inspect
import multiprocessing
import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from arignote.base import control, env_vars, wording
from arignote.base.errors import UserError
from arignote.base.internals import not_compiled
from arignote.base.internals.ddp import patches_of_process_group
from arignote.comm.waiting import say
from arignote.session.record import of_process


def prepare() -> None:
    """Patch `init_process_group` on nonzero ranks to detect a group that leaves out other hosts."""
    if rank := int(os.environ.get("RANK") or 0):
        for patch in patches_of_process_group(partial(_init_process_group, rank, _address())):
            patch.hold()


def _address() -> list[str | None]:
    return [os.environ.get(name) for name in ("MASTER_ADDR", "MASTER_PORT")]


def _init_process_group(
    rank: int, address: object, original: Callable[..., None], /, *arguments: Any, **options: Any
) -> None:
    from arignote.comm.rendezvous import with_place_from_url

    given = with_place_from_url(inspect.signature(original).bind(*arguments, **options).arguments)
    has_joined = os.environ.keys() & {env_vars.GROUPED_VARIABLE, "ARIGNOTE_JOINED"}
    if has_joined or _number(given, "rank") != 0:
        os.environ[env_vars.GROUPED_VARIABLE] = "1"
    else:
        is_spawned = multiprocessing.parent_process() is not None
        line = wording.alone(wording.SPAWNS if is_spawned else wording.COUNTS_OWN_GPUS)
        if _would_hang(given, address):
            _stop(line, rank)
        _watch_steps(line, rank)
    original(*arguments, **options)


def _number(given: Mapping[str, Any], name: str) -> int:
    number = given.get(name, -1)
    return int(os.environ.get(name.upper()) or -1) if number in (-1, None) else int(number)


def _would_hang(given: Mapping[str, Any], address: object) -> bool:
    """Return whether creating this group as rank 0 would hang under torchrun.

    Under torchrun, rank 0 opens no store, and all groups share the keys of torchrun's store.
    """
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        return False
    size = _number(given, "world_size")
    if of_process.needs_wrapper:
        # A rule waits for all WORLD_SIZE workers, but needs no store for a single worker.
        return max(size, _number({}, "world_size")) > 1
    url = given.get("init_method") or "env://"
    if given.get("store") is not None or not url.startswith(("env:", "tcp:")):
        return False
    return size > 1 or url != "env://" or _address() != address


def _watch_steps(line: str, rank: int) -> None:
    """Warn or stop at the first optimizer step, since an isolated group is fine for evaluation."""
    is_due = True

    @not_compiled
    def before_step(*_: object) -> None:
        nonlocal is_due
        if torch.compiler.is_compiling() or not is_due:
            return
        is_due = False
        if dist.is_initialized() and dist.get_rank() == 0:
            if of_process.needs_wrapper:
                _stop(line, rank)
            say(line)
            of_process.has_warned = True
            control.mark(control.ALONE)

    register_optimizer_step_pre_hook(before_step)


def _stop(line: str, rank: int) -> None:
    from arignote.base import failure

    # A spawned process would pass an exception to its parent, which prints two tracebacks.
    failure.report_and_exit(UserError(line), rank)
