"""Status messages that tell the user what a process is waiting for during startup."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from arignote.base.log import on_own_line
from arignote.base.network import is_loopback_name

NOTICE_SECONDS = 15.0
WAITING_FOR_ROUND = (
    "waiting for the other hosts to join the torchrun rendezvous. They may not have been started "
    "yet, they may be using a different --rdzv-id, or a firewall may be blocking the "
    "--rdzv-endpoint port."
)


def say(line: str) -> None:
    """Print a message to stderr, for use during startup before the logger is configured."""
    sys.stderr.write(on_own_line(f"arignote: {line}\n"))
    sys.stderr.flush()


@contextmanager
def notice(line: str) -> Iterator[None]:
    """Print the message `line` if the block runs for longer than `NOTICE_SECONDS`."""
    timer = threading.Timer(NOTICE_SECONDS, say, [line])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def waiting_for_master(address: str, port: int) -> str:
    """Return the status message for a process that cannot reach the rendezvous store yet."""
    obstacle = (
        "there may be no tunnel to it"
        if is_loopback_name(address)
        else "a firewall may be blocking the port"
    )
    return (
        f"waiting for the first host at {address}, port {port}. It may not have been started yet, "
        f"the address may be wrong, or {obstacle}."
    )


def waiting_for_clients(port: int) -> str:
    """Return the status message for a store server that is waiting for other hosts to connect."""
    return (
        f"waiting for the other hosts to connect to port {port}. They may not have been started "
        "yet, they may have the wrong address or --node-rank, or a firewall may be blocking the "
        "port."
    )
