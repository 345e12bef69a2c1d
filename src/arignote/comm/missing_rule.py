"""Tell a host without a rule that another host has one, since each would wait for the other.

This also runs in jobs that have nothing to do with Arignote. So it only reads one key of torch's
store, a few times and in one worker of each host, and is silent unless that key exists.
"""

from __future__ import annotations

import atexit
import inspect
import os
import socket
import threading
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any
from urllib.parse import urlparse

import torch

from arignote.base.internals import ddp as internals
from arignote.comm import waiting
from arignote.comm.agreement import RULE_VARIABLES

_LOOKS = 20
_CONNECT_SECONDS = 2.0


def watch() -> None:
    """Look for the rule of another host once the script calls `init_process_group`."""
    for patch in internals.patches_of_process_group(_init_process_group):
        patch.hold()


def _init_process_group(original: Callable[..., None], *arguments: Any, **options: Any) -> None:
    given = inspect.signature(original).bind(*arguments, **options).arguments
    master = _master(given)
    if master is None or any(map(os.environ.get, RULE_VARIABLES)):
        original(*arguments, **options)
        return
    stopped = threading.Event()
    thread = threading.Thread(target=_look, args=[master, stopped], daemon=True)

    def stop() -> None:
        if thread.is_alive():
            stopped.set()
            thread.join(2 * _CONNECT_SECONDS)

    thread.start()
    # A thread that returns from torch while Python shuts down would abort the process.
    atexit.register(stop)
    try:
        original(*arguments, **options)
    except BaseException:
        stopped.set()
        raise
    # gloo has met all workers by now. NCCL only waits for them in its first collective.
    if torch.distributed.get_backend() == "gloo":
        stop()
    else:
        # After `destroy_process_group`, the port may belong to another store.
        weakref.finalize(torch.distributed.group.WORLD, stopped.set)


def _master(given: Mapping[str, Any]) -> tuple[str, int] | None:
    """Return the address and port of the store that `init_process_group` will open, if any."""
    with suppress(KeyError, ValueError):
        url = urlparse(given.get("init_method") or "env://")
        if url.scheme == "env" and given.get("store") is None:
            return os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        if url.scheme == "tcp" and url.hostname and url.port:
            return url.hostname, url.port
    return None


def _look(master: tuple[str, int], stopped: threading.Event) -> None:
    store = None
    # If the store has gone, the script notices that itself.
    with suppress(RuntimeError):
        for _ in range(_LOOKS):
            if stopped.wait(waiting.NOTICE_SECONDS):
                return
            # torch would print a traceback for a store that is not open yet, or has closed.
            if not _is_open(master):
                store = None
                continue
            store = store or _connect(master)
            if store.check([waiting.RULE_KEY]):
                waiting.say(
                    f"waiting for {store.get(waiting.RULE_KEY).decode()}, while this host has no "
                    "such variable: set the same on all hosts, and start them again"
                )
                return


def _is_open(master: tuple[str, int]) -> bool:
    try:
        socket.create_connection(master, _CONNECT_SECONDS).close()
    except (OSError, UnicodeError):
        return False
    return True


def _connect(master: tuple[str, int]) -> Any:
    dist: Any = torch.distributed
    timeout = timedelta(seconds=_CONNECT_SECONDS)
    return dist.TCPStore(*master, timeout=timeout, wait_for_workers=False)
