"""Messages between processes on one machine: JSON and file descriptors over Unix sockets.

The sockets preserve message boundaries (SOCK_SEQPACKET). Socket pairs need no port and no name.
"""

from __future__ import annotations

import json
import selectors
import socket
import struct
from collections.abc import Sequence
from typing import Any

type Message = dict[str, Any]

MAX_BYTES = 2**16
_MAX_FILES = 4


def channel_pair() -> tuple[socket.socket, socket.socket]:
    """Return the two connected sockets of a new channel."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def peer_of(connection: socket.socket) -> tuple[int, int]:
    """Return the process ID and user ID of the peer of a Unix socket."""
    size = struct.calcsize("3i")
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
    process, user, _ = struct.unpack("3i", credentials)
    return process, user


def fits(message: Message) -> bool:
    """Return whether the JSON-encoded message is within the size limit of `receive`."""
    return len(json.dumps(message)) <= MAX_BYTES


def send(channel: socket.socket, message: Message, files: Sequence[int] = ()) -> None:
    """Send a message with file descriptors.

    Raises:
        OSError: the other end is closed.
    """
    socket.send_fds(channel, [json.dumps(message).encode()], list(files))


def receive(channel: socket.socket) -> tuple[Message, list[int]] | None:
    """Return the next message and its file descriptors, or None if the peer has closed."""
    try:
        data, files, _, _ = socket.recv_fds(channel, MAX_BYTES, _MAX_FILES)
    except ConnectionResetError:
        # The other end closed without reading all messages; we can still read what it sent.
        data, files, _, _ = socket.recv_fds(channel, MAX_BYTES, _MAX_FILES)
    return (json.loads(data), files) if data else None


def readable(channels: Sequence[socket.socket], seconds: float) -> list[Any]:
    """Wait up to `seconds` for readable channels, and return them."""
    # select.select does not support file descriptors above 1023.
    with selectors.PollSelector() as selector:
        for channel in channels:
            selector.register(channel, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(max(seconds, 0.0))]
