"""Tell the agent of each barrier: before it, changes leave this host, and after it they arrive."""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist

from arignote.base import internals
from arignote.base.internals.ddp import Collective, patches_of_barriers, patches_of_process_group
from arignote.base.internals.imports import after_import
from arignote.ssh.worker.file_patches import noting_write, patch_safetensors, patch_sqlite, paths

_has_trained = False


@cache
def install() -> None:
    """Replace the barriers, the collectives of objects and three compiled functions for good."""
    after_import("safetensors", patch_safetensors)
    after_import("sqlite3", patch_sqlite)
    internals.Patch(lambda: torch, "save", noting_write).hold()
    if not dist.is_available():
        return
    for patch in (*patches_of_barriers(_around), *patches_of_process_group(_around_start)):
        patch.hold()

    def note_training(backward: Callable[..., None], *arguments: Any, **options: Any) -> None:
        global _has_trained
        _has_trained = True
        first_pass.remove()
        backward(*arguments, **options)

    first_pass = internals.patch_of_backward(note_training).hold()


def _around(call: Collective, run: Callable[[], Any]) -> Any:
    is_of_run = dist.is_initialized() and str(dist.get_world_size()) == os.getenv("WORLD_SIZE")
    if not is_of_run or dist.get_rank(call.group) < 0:
        return run()
    group: Any = call.group or dist.group.WORLD
    members = dist.get_process_group_ranks(group)
    # The children of the workers may have a group of their own, as with `async_save`.
    name = f"{group.group_name} {members} {multiprocessing.parent_process() is None}"
    agent = paths().agent
    number = agent.ask("enter", group=name, members=members, rank=dist.get_rank())
    result = run()
    if number is None:
        return result
    leave = partial(_leave, name, number)
    if call.blocks:
        leave()
        return result
    return _Work(result, leave)


def _around_start(original: Callable[..., None], *arguments: Any, **options: Any) -> None:
    """A training that follows another one in a shell script must find its results."""
    # A worker's child may create a group of its own.
    if os.getenv("ARIGNOTE_STARTED") != str(os.getpid()):
        original(*arguments, **options)
        return
    rank, members = int(os.getenv("RANK", "0")), list(range(int(os.getenv("WORLD_SIZE", "1"))))
    number = paths().agent.ask("enter", group="start", members=members, rank=rank)
    original(*arguments, **options)
    if number is not None:
        _leave("start", number)


def _leave(group: str, number: int) -> None:
    paths().agent.ask("leave", group=group, number=number, has_trained=_has_trained)
    paths().misses.clear()


class _Work(dist.Work):
    """An asynchronous barrier, which counts when the script waits for it."""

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
