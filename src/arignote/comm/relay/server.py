"""The relay server, which shares the master port between PyTorch's TCPStore and worker traffic."""

from __future__ import annotations

import selectors
import socket
import threading
import time
from contextlib import suppress
from weakref import WeakSet

from arignote.comm.relay import greeting
from arignote.comm.relay.child import Parent
from arignote.comm.relay.streams import NOTICE_SECONDS, Streams, in_thread, say, shut_down

ADMIT_SECONDS = 60.0
"""The time that a new connection has to identify itself. PyTorch's store client resolves host names
before it sends anything, which takes several timeouts if DNS does not respond."""
MOST_UNKNOWN = 256
"""The maximum number of unidentified connections. Beyond this, the oldest is dropped."""
_RETRY_SECONDS = 0.1


class Relay:
    """Accepts connections on the master port, and proxies each to the store or another worker."""

    def __init__(self, streams: Streams, store_port: int) -> None:
        self._streams = streams
        self._store = "127.0.0.1", store_port
        self._lock = threading.Lock()
        self._unknown: list[socket.socket] = []
        self._workers: dict[str, WeakSet[socket.socket]] = {}
        self._waiting: dict[str, socket.socket] = {}
        """Connections that are waiting for their other end, keyed by pair name."""

    def serve(self, listener: socket.socket) -> None:
        """Accept connections until `listener` is shut down."""
        while listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            try:
                in_thread(self._admit, listener.accept()[0])
            except OSError, RuntimeError:
                # The process has run out of file descriptors or threads.
                time.sleep(_RETRY_SECONDS)

    def _admit(self, client: socket.socket) -> None:
        try:
            found = self._identify(client)
            if isinstance(found, socket.socket):
                self._streams.join(client, found)
            elif found.pair:
                self._pair(client, found)
            elif found.worker:
                self._watch(client, found)
            else:
                with client:
                    client.sendall(greeting.ANSWER)
        except OSError, ValueError, KeyError, RuntimeError:
            client.close()

    def _identify(self, client: socket.socket) -> greeting.Greeting | socket.socket:
        """Identify a new connection as either a worker or a TCPStore client.

        Return the worker's handshake message, or a socket that is connected to the store.
        """
        deadline = time.monotonic() + ADMIT_SECONDS
        with self._lock:
            self._unknown.append(client)
            shut_down(self._unknown[:-MOST_UNKNOWN])
        try:
            data = _receive(client, b"", deadline)
            while greeting.MAGIC.startswith(data[: len(greeting.MAGIC)]):
                if len(data) == greeting.BYTES:
                    if not data.startswith(greeting.ANSWER):
                        return greeting.Greeting()  # Our reply tells the client our version.
                    return greeting.parse(data)
                data += _receive(client, data, deadline)
            return self._ask_store(client, data, deadline)
        finally:
            with self._lock:
                self._unknown.remove(client)

    def _ask_store(self, client: socket.socket, data: bytes, deadline: float) -> socket.socket:
        """Forward a client's first bytes to the store, and return the socket once it replies.

        The store replies only to real TCPStore clients.
        """
        store = socket.create_connection(self._store, ADMIT_SECONDS)
        with store, selectors.PollSelector() as selector:
            store.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            store.sendall(data)
            selector.register(client, selectors.EVENT_READ)
            selector.register(store, selectors.EVENT_READ)
            while True:
                ready = selector.select(deadline - time.monotonic())
                if any(key.fileobj is store for key, _ in ready):
                    return store.dup()
                more = _receive(client, data, deadline)
                store.sendall(more)
                data += more

    def _pair(self, client: socket.socket, said: greeting.Greeting) -> None:
        with self._lock:
            self._workers[said.worker].add(client)
            client.sendall(greeting.ANSWER)
            other = self._waiting.pop(said.pair, None)
            if other is None:
                self._waiting[said.pair] = client
                return
        self._streams.join(client, other)

    def _watch(self, client: socket.socket, said: greeting.Greeting) -> None:
        """Monitor a worker's heartbeat, and clean up the worker's state when the heartbeat ends."""
        connections = self._workers[said.worker] = WeakSet()
        with suppress(OSError):
            client.sendall(greeting.ANSWER)

        def notify(is_silent: bool) -> None:
            if said.host and is_silent:
                say(
                    f"the master port has received nothing from {said.host} for {NOTICE_SECONDS:g} "
                    f"s; waiting up to {said.seconds:g} s for the connection to recover"
                )
            elif said.host:
                say(f"the master port is again receiving data from {said.host}")

        problem = self._streams.beat(client, said.seconds, notify)
        if problem and said.host:
            say(
                f"the connection from {said.host} to the master port {problem}. Check that host "
                "and the tunnel, if you use one, then start the run again."
            )
        if problem:
            shut_down(connections)
        # The other end of the worker's last connection may not have connected yet.
        time.sleep(ADMIT_SECONDS)
        with self._lock:
            del self._workers[said.worker]
            for name in [name for name, one in self._waiting.items() if one in connections]:
                self._waiting.pop(name).close()


def _receive(client: socket.socket, so_far: bytes, deadline: float) -> bytes:
    """Read more of a client's handshake; raise an OSError on timeout, EOF or excess data."""
    seconds = deadline - time.monotonic()
    if seconds > 0 and len(so_far) < greeting.BYTES:
        client.settimeout(seconds)
        if more := client.recv(greeting.BYTES - len(so_far)):
            return more
    raise ConnectionError


def main() -> None:
    """Run the relay server on the listening sockets passed by the parent process."""
    parent = Parent()
    streams = Streams(serves_others=True)
    listeners = []
    for text, sockets in parent.messages():
        relay = Relay(streams, int(text))
        listeners += sockets
        for listener in sockets:
            in_thread(relay.serve, listener)
    shut_down(listeners)
    parent.close()
    streams.end()
