"""Socket copying, heartbeats and shutdown logic shared by the relay, forwarders and the gate."""

from __future__ import annotations

import fcntl
import mmap
import os
import socket
import struct
import sys
import termios
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NoReturn

BUFFER_BYTES = 1 << 18
_TCP_NOTSENT_LOWAT = 25
"""The value of this socket option on Linux. Conda's Python does not define the constant."""
_KEEPALIVE_SECONDS = 60
"""NAT may forget a connection that is idle for a few minutes."""
_MOST_PROBES = 127
"""Linux's maximum, so that our heartbeat decides when a host is lost before the kernel does."""
_BEAT_SECONDS = 1.0
NOTICE_SECONDS = 20.0
"""Print a message when a peer has been silent for this long, and again when it recovers."""
_BEAT = b"."
_GOODBYE = b"!"
"""Signals that the sender's parent has exited, so the connection is about to close."""
_CLOSE_SECONDS = 0.5
"""How long the receiver of the last bytes gets to close its own side first."""
_IDLE_SECONDS = 20.0
"""After its parent has exited, a process gives up if no data has moved for this long."""
_LOOK_SECONDS = 0.01
_ONE_SECOND = struct.pack("ll", 1, 0)


def in_thread(function: Callable[..., object], *arguments: object) -> threading.Thread:
    """Run `function` in a new daemon thread, and return the thread."""
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def shut_down(connections: Iterable[socket.socket], how: int = socket.SHUT_RDWR) -> None:
    """Shut down sockets, which also wakes any threads that are blocked on them."""
    for connection in list(connections):
        with suppress(OSError):
            connection.shutdown(how)


def end_with_parent(connection: socket.socket) -> None:
    """Set a receive timeout, so that an idle socket counts as closed once the parent has exited.

    Processes forked by the parent, such as data loaders, would otherwise keep the socket open.
    Shutting it down instead would lose the parent's bytes that are still buffered in the kernel.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _ONE_SECOND)


def say(line: str) -> None:
    """Write a message to stderr, which is shared with the parent process."""
    with suppress(OSError):
        os.write(2, f"arignote: {line}\n".encode())


class Streams:
    """Manages the proxied connections and heartbeats of a relay, forwarder or gate.

    Args:
        serves_others: whether workers other than this process's parent may need the connections.
    """

    def __init__(self, *, serves_others: bool) -> None:
        self._serves_others = serves_others
        self._joined: set[socket.socket] = set()
        self._heartbeats: set[socket.socket] = set()
        self._active_at = 0.0
        self._has_parent_ended = False

    def join(self, one: socket.socket, other: socket.socket) -> None:
        """Copy data between two sockets in both directions until one closes, then close both."""
        self._joined.add(one)
        try:
            with one, other:
                _prepare(one)
                _prepare(other)
                one_ended = threading.Event()
                other_ended = threading.Event()
                back = in_thread(self._copy, other, one, other_ended, one_ended)
                self._copy(one, other, one_ended, other_ended)
                back.join()
        finally:
            self._joined.discard(one)

    def _copy(
        self,
        source: socket.socket,
        target: socket.socket,
        source_ended: threading.Event,
        target_ended: threading.Event,
    ) -> None:
        # Unlike a bytearray, this takes no memory until the connection carries large messages.
        buffer = memoryview(mmap.mmap(-1, BUFFER_BYTES))
        with suppress(OSError):
            while count := self._receive(source, buffer):
                # Keep reading even if the target has closed. Closing with unread bytes would send a
                # reset, which discards the last data that the target sent.
                with suppress(OSError):
                    target.sendall(buffer[:count])
                    self._active_at = time.monotonic()
        source_ended.set()
        shut_down([target], socket.SHUT_WR)
        while not target_ended.wait(_CLOSE_SECONDS):
            if not _unacknowledged_bytes(target):
                shut_down([source, target])

    def _receive(self, source: socket.socket, buffer: memoryview) -> int:
        while True:
            try:
                return source.recv_into(buffer)
            except BlockingIOError:  # See `end_with_parent`.
                if self._has_parent_ended:
                    return 0

    def beat(
        self, connection: socket.socket, seconds: float, notify: Callable[[bool], None]
    ) -> str:
        """Exchange heartbeats with a peer until the connection ends or times out.

        Return the reason for the failure, or an empty string if the peer exited cleanly.

        TCP keepalive is not enough, because only the near end of a tunnel answers it.

        Args:
            notify: called with True when a long silence has begun, and with False at its end.
        """
        self._heartbeats.add(connection)
        is_silent = False
        connection.settimeout(_BEAT_SECONDS)
        problem = "was lost"
        heard_at = sent_at = time.monotonic()
        with connection, suppress(OSError):
            while time.monotonic() - heard_at < seconds + 2 * _BEAT_SECONDS:
                if is_silent != (seconds > NOTICE_SECONDS <= time.monotonic() - heard_at):
                    notify(is_silent := not is_silent)
                if time.monotonic() - sent_at >= _BEAT_SECONDS:
                    sent_at = time.monotonic()
                    with suppress(OSError):
                        connection.send(_BEAT)
                with suppress(TimeoutError):
                    if not (beats := connection.recv(4096)):
                        break
                    heard_at = time.monotonic()
                    if self._serves_others:
                        self._active_at = heard_at
                    if _GOODBYE in beats:
                        problem = ""
            else:
                problem = f"has not responded for {seconds:g} s"
        self._heartbeats.discard(connection)
        return problem

    def end(self) -> NoReturn:
        """Deliver the data still in flight and exit. Call this once the parent has exited."""
        self._has_parent_ended = True
        for connection in list(self._heartbeats):
            with suppress(OSError):
                connection.send(_GOODBYE)
        self._active_at = time.monotonic()
        time.sleep(_LOOK_SECONDS)
        while self._joined and time.monotonic() - self._active_at < _IDLE_SECONDS:
            time.sleep(_LOOK_SECONDS)
        os._exit(0)


def _prepare(connection: socket.socket) -> None:
    connection.settimeout(None)
    with suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_SECONDS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _MOST_PROBES)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        # These limits keep the copies over loopback from running far ahead of the network. In
        # benchmarks/one_port.py, they raise the rate at 1 Gbit/s by about a tenth.
        connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, BUFFER_BYTES)
        if connection.getpeername()[0].removeprefix("::ffff:").startswith("127."):
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES // 2)


def _unacknowledged_bytes(connection: socket.socket) -> int:
    try:
        return int.from_bytes(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError:
        return 0
