"""The first bytes of a connection to the relay, by which it differs from a client of the store."""

from __future__ import annotations

import json
import socket
from typing import NamedTuple

MAGIC = b"arignote"
ANSWER = MAGIC + b"/1"
"""The relay's answer, with the version of this format. Each greeting begins with it too."""
BYTES = 512


class Greeting(NamedTuple):
    """It opens a worker's heartbeat, or one of its connections. An empty one is only answered."""

    worker: str = ""
    """A random name of the worker."""
    pair: str = ""
    """The name of the connection, which its other end gives too; empty for the heartbeat."""
    host: str = ""
    """The host to name if the heartbeat stops; empty if another worker of that host does it."""
    seconds: float = 0.0
    """How long the heartbeat may stop."""


def dial(relay: tuple[str, int], greeting: Greeting, seconds: float) -> socket.socket:
    """Return a connection that the relay has accepted.

    Raises:
        ConnectionError: the connection was refused or closed.
        OSError: something else has the port, or it did not answer within `seconds`.
    """
    connection = socket.create_connection(relay, seconds)
    try:
        connection.sendall((ANSWER + json.dumps(greeting).encode()).ljust(BYTES))
        answer = b""
        while len(answer) < len(ANSWER):
            if not (more := connection.recv(len(ANSWER) - len(answer))):
                raise ConnectionError("the connection was closed")
            answer += more
        if answer != ANSWER:
            raise OSError(
                "another program or a different version of Arignote is listening on that port"
            )
    except BaseException:
        connection.close()
        raise
    return connection


def parse(data: bytes) -> Greeting:
    """Return the greeting in `data`; raise a ValueError if it has none of this version."""
    match json.loads(data.removeprefix(ANSWER)):
        case [str(worker), str(pair), str(host), float(seconds)]:
            return Greeting(worker, pair, host, seconds)
    raise ValueError("invalid relay greeting")
