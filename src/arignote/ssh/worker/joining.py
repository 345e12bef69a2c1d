"""Report to the launcher when a worker enters and leaves `init_process_group`, to detect hangs."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from functools import cache
from typing import Any

from arignote.base.env_vars import MASTER_VARIABLE
from arignote.base.internals.ddp import patches_of_process_group
from arignote.base.lazy import torch
from arignote.ssh.worker.reports import Joining, report


@cache
def install() -> None:
    """Permanently patch `init_process_group` to report its progress to the launcher."""
    for patch in patches_of_process_group(_around) if torch.distributed.is_available() else ():
        patch.hold()


def _around(original: Callable[..., None], *arguments: Any, **options: Any) -> None:
    rank, _, rest = os.environ.get(MASTER_VARIABLE, "").partition(" ")
    # Ignore groups that a child process creates, and groups that do not include all workers.
    is_worker = rank.isdecimal() and os.environ.get("ARIGNOTE_STARTED") == str(os.getpid())
    if not is_worker or _size_of(*arguments, **options) != rest.partition(" ")[0]:
        original(*arguments, **options)
        return
    has_joined = False
    report(Joining(int(rank), is_waiting=True))
    try:
        original(*arguments, **options)
        has_joined = True
    finally:
        report(Joining(int(rank), has_joined=has_joined))


def _size_of(*arguments: Any, **options: Any) -> str | None:
    """Return the world size that these `init_process_group` arguments request, as a string."""
    names = "backend", "init_method", "timeout", "world_size"
    given = dict(zip(names, arguments, strict=False)) | options
    if given.get("world_size") not in (None, -1):
        return str(given["world_size"])
    in_url = re.search(r"[?&]world_size=(\d+)", str(given.get("init_method")))
    return in_url[1] if in_url else os.environ.get("WORLD_SIZE")
