"""The handshake that lets the relay distinguish worker connections from TCPStore clients."""

from __future__ import annotations

import json
import socket
from typing import NamedTuple

MAGIC = b"arignote"
ANSWER = MAGIC + b"/1"
"""The relay's reply, which includes the protocol version. Each greeting also starts with it."""
BYTES = 512


class Greeting(NamedTuple):
    """The handshake message that opens a heartbeat or data connection to the relay.

    An empty greeting only checks that the relay responds.
    """

    worker: str = ""
    """A random ID for the worker."""
    pair: str = ""
    """A name that both ends of a data connection send. Empty for the heartbeat connection."""
    host: str = ""
    """The host to report if the heartbeat stops. Only one worker per host sets this."""
    seconds: float = 0.0
    """How long the heartbeat may be silent before the worker is considered lost."""


def dial(relay: tuple[str, int], greeting: Greeting, seconds: float) -> socket.socket:
    """Connect to the relay, perform the handshake, and return the socket.

    Raises:
        ConnectionError: the connection was refused or closed.
        OSError: another program is using the port, or there was no reply within `seconds`.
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
