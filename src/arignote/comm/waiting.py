"""Say whom a process waits for while the run starts, before it has a communicator."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from arignote.base.log import on_own_line
from arignote.base.network import is_loopback_name

NOTICE_SECONDS = 15.0
WAITING_FOR_ROUND = (
    "waiting for the other hosts at torchrun's rendezvous: they have not been started yet, "
    "they have another --rdzv-id, or a firewall blocks the port of --rdzv-endpoint"
)


def say(line: str) -> None:
    """Print a line. The logger is only set up once the process has joined the run."""
    sys.stderr.write(on_own_line(f"arignote: {line}\n"))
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
    obstacle = (
        "no tunnel leads there" if is_loopback_name(address) else "a firewall blocks that port"
    )
    return (
        f"waiting for the first host at {address}, port {port}: it has not been started yet, "
        f"the address is wrong, or {obstacle}"
    )


def waiting_for_clients(port: int) -> str:
    """Return the line for a process that serves torch's store, and misses others."""
    return (
        f"waiting for the other hosts to connect to port {port}: they have not been started "
        "yet, they have a wrong address or --node-rank, or a firewall blocks that port"
    )
