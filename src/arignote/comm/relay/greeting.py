"""The handshake that lets the relay distinguish worker connections from TCPStore clients."""

from __future__ import annotations

import json
import socket
from typing import NamedTuple

MAGIC = b"arignote"
ANSWER = MAGIC + b"/1"
"""The relay's answer, with the version of this format. Each greeting begins with it too."""
BYTES = 512


class Greeting(NamedTuple):
    """The handshake message that opens a heartbeat or data connection to the relay.

    An empty greeting only checks that the relay responds.
    """

    worker: str = ""
    """A random name of the worker."""
    pair: str = ""
    """The name of the connection, which its other end gives too; empty for the heartbeat."""
    host: str = ""
    """The host to name if the heartbeat stops; empty if another worker of that host does it."""
    seconds: float = 0.0
    """How long the heartbeat may be silent before the worker is considered lost."""


def dial(relay: tuple[str, int], greeting: Greeting, seconds: float) -> socket.socket:
    """Connect to the relay, perform the handshake, and return the socket.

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
    """Parse a handshake message, and raise a ValueError if it is not valid for this version."""
    match json.loads(data.removeprefix(ANSWER)):
        case [str(worker), str(pair), str(host), float(seconds)]:
            return Greeting(worker, pair, host, seconds)
    raise ValueError("invalid relay greeting")
