"""Patch barriers to also wait until files written before the barrier have reached every host."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import cache, wraps
from typing import Any

import torch
import torch.distributed as dist

from arignote.base import internals
from arignote.base.internals.ddp import Collective, patches_of_barriers, patches_of_process_group
from arignote.base.internals.imports import after_import
from arignote.ssh.worker import checkpoint_paths
from arignote.ssh.worker.compiled_io import noting_write, patch_safetensors, patch_sqlite
from arignote.ssh.worker.paths import paths
from arignote.ssh.worker.timeouts import allow_for_files

_SLOW_BYTES = 10_000_000


@cache
def install() -> None:
    """Permanently patch barriers, object collectives and file I/O in native libraries."""
    after_import("safetensors", patch_safetensors)
    after_import("sqlite3", patch_sqlite)
    internals.Patch(lambda: torch, "save", _saving).hold()
    if not (dist.is_available() and paths().agent.has_copies):
        return
    checkpoint_paths.watch_trainer(lambda path: paths().real(paths().located(path)))
    for patch in (*patches_of_barriers(_around), *patches_of_process_group(_around_start)):
        patch.hold()


def _saving(save: Callable[..., None]) -> Callable[..., None]:
    """Wrap `torch.save` to sync the file and extend timeouts while a large file is transferred."""
    noted = noting_write(save)

    @wraps(save)
    def saving(obj: Any, f: Any, *arguments: Any, **options: Any) -> None:
        noted(obj, f, *arguments, **options)
        is_file = paths().is_worker and isinstance(f, str | os.PathLike) and dist.is_available()
        with suppress(OSError):
            if is_file and paths().agent.has_copies and os.path.getsize(f) > _SLOW_BYTES:
                allow_for_files(paths().agent.disk.backlog_seconds())

    return saving


def _around(call: Collective, run: Callable[[], Any]) -> Any:
    is_of_run = dist.is_initialized() and str(dist.get_world_size()) == os.getenv("WORLD_SIZE")
    if not is_of_run or dist.get_rank(call.group) < 0:
        return run()
    group: Any = call.group or dist.group.WORLD
    is_shared = paths().enter_barrier(dist.get_process_group_ranks(group), dist.get_rank())
    result = run()
    if is_shared and not call.blocks:
        return _Work(result, _leave)
    if is_shared:
        _leave()
    return result


def _around_start(original: Callable[..., None], *arguments: Any, **options: Any) -> None:
    """Run `init_process_group` as a file barrier, so that earlier jobs' outputs are visible."""
    # Ignore a separate process group that a worker's child process creates.
    if os.getenv("ARIGNOTE_STARTED") != str(os.getpid()):
        original(*arguments, **options)
        return
    rank, members = int(os.getenv("RANK", "0")), list(range(int(os.getenv("WORLD_SIZE", "1"))))
    is_shared = paths().enter_barrier(members, rank)
    original(*arguments, **options)
    if is_shared:
        _leave()


def _leave() -> None:
    allow_for_files(paths().agent.disk.leave_barrier())


class _Work(dist.Work):
    """The handle of an asynchronous barrier. Its `wait` also waits for file transfers."""

    def __init__(self, work: Any, leave: Callable[[], None]) -> None:
        super().__init__()
        self._work, self._leave = work, cache(leave)

    def __getattribute__(self, name: str) -> Any:
        if name in ("wait", "_work", "_leave") or name.startswith("__"):
            return object.__getattribute__(self, name)
        return getattr(self._work, name)

    def wait(self, *arguments: Any, **options: Any) -> Any:
        result = self._work.wait(*arguments, **options)
        self._leave()
        return result
