"""Say whom a process waits for while the run starts, when no communicator can ask the others yet.

torchrun imports torch, and with a rule also this file. So it speaks before it has any workers.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from arignote.base.internals import rendezvous as internals

NOTICE_SECONDS = 15.0


def say(line: str) -> None:
    """Print a line. The logger is only set up once the process has joined the run."""
    sys.stderr.write(f"arignote: {line}\n")
    sys.stderr.flush()


@contextmanager
def notice(line: str) -> Iterator[None]:
    """Print `line` if the block takes long."""
    timer = threading.Timer(NOTICE_SECONDS, say, [line])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def waiting_for_master(address: str, port: int) -> str:
    """Return the line for a process that cannot reach torch's store."""
    return (
        f"waiting for the first host at {address}, port {port}: it has not been started yet, "
        "the address is wrong, or a firewall blocks that port"
    )


def _open_store(original: Callable[..., None], *arguments: Any, **options: Any) -> None:
    names = ("self", "host_name", "port", "world_size", "is_master")
    given = dict(zip(names, arguments, strict=False)) | options
    port = given.get("port", 0)
    line = waiting_for_master(given.get("host_name", ""), port)
    if given.get("is_master"):
        line = (
            f"waiting for the other hosts to connect to port {port}: they have not been started "
            "yet, they have a wrong address or --node-rank, or a firewall blocks that port"
        )
    # Elastic torchrun opens its store first, and waits afterward.
    if internals.has_elastic_rendezvous():
        _elastic_notices.hold()
    with notice(line):
        original(*arguments, **options)


def _next_round(original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    with notice(
        "waiting for the other hosts at torchrun's rendezvous: they have not been started yet, "
        "they have another --rdzv-id, or a firewall blocks the port of --rdzv-endpoint"
    ):
        return original(*arguments, **options)


store_notices = internals.patch_of_store(_open_store)
"""While somebody holds this patch, a store of torch says what it waits for when it opens."""
_elastic_notices = internals.patch_of_elastic_rendezvous(_next_round)
