"""Reserve torchrun's master port on a host, and test whether the other hosts can reach it."""

from __future__ import annotations

import queue
import socket
import threading
import time
from contextlib import suppress
from ipaddress import ip_address

import psutil

from arignote.base.errors import UserError
from arignote.ssh.protocol import agent as protocol

LOOPBACK = "127.0.0.1"
_RETRY_SECONDS = 0.05
_HEAD_START_SECONDS = 1.0
_ADDRESS_BYTES = 64


class Port(protocol.Port):
    """Reserves a TCP port for torchrun or an ssh tunnel, and runs connectivity tests."""

    def __init__(self) -> None:
        self._holder, self._listener = socket.socket(), socket.socket()

    def reserve(self, port: int) -> int:
        """Reserve `port`, or any free port if it is 0, and return the port number."""
        self.close()
        self._holder = socket.socket()
        # Linux never hands out a bound port as a free one. As long as we do not listen on it,
        # SO_REUSEADDR still lets torch and ssh bind it explicitly.
        self._holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            self._holder.bind(("", port))
        except OSError as error:
            raise UserError(
                f"cannot use port {port} ({error.strerror}). Omit --master-port to let Arignote "
                "pick a free port."
            ) from None
        return int(self._holder.getsockname()[1])

    def listen(self, word: str, *, everywhere: bool) -> None:
        """Listen on the reserved port, and send each client `word` and the client's address."""
        self.stop_listening()
        port = self._holder.getsockname()[1]
        if everywhere and socket.has_dualstack_ipv6():
            listener = socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
        else:
            listener = socket.create_server(("" if everywhere else LOOPBACK, port))
        self._listener = listener
        threading.Thread(target=_answer, args=(listener, word), daemon=True).start()

    def stop_listening(self) -> None:
        """Stop answering connectivity tests, so that torchrun can listen on the port."""
        with suppress(OSError), self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Release the reserved port."""
        self.stop_listening()
        self._holder.close()

    def dial(
        self, addresses: list[str], port: int, word: str, seconds: float
    ) -> protocol.Reached | None:
        """Connect to all `addresses` in parallel, and return one that replies with `word`.

        The first address is preferred if it replies within a second. Return None on timeout.
        """
        begun = time.monotonic()
        deadline = begun + seconds
        found: queue.SimpleQueue[protocol.Reached] = queue.SimpleQueue()
        is_over = threading.Event()

        def attempt(address: str) -> None:
            while not is_over.is_set() and (left := deadline - time.monotonic()) > 0:
                with (
                    suppress(OSError),
                    socket.create_connection((address, port), left) as peer,
                    peer.makefile("rb") as answer,
                ):
                    # Check the token, because another machine may have the same private address, or
                    # a tunnel may be only half open.
                    if answer.read(len(word)) == word.encode():
                        source = answer.readline(_ADDRESS_BYTES).decode(errors="replace").strip()
                        found.put(protocol.Reached(address, source))
                        return
                time.sleep(_RETRY_SECONDS)

        for address in addresses:
            threading.Thread(target=attempt, args=(address,), daemon=True).start()
        best = None
        with suppress(queue.Empty):
            while best is None or best.address != addresses[0]:
                until = min(deadline, begun + _HEAD_START_SECONDS) if best else deadline
                new = found.get(timeout=max(0.0, until - time.monotonic()))
                best = new if best is None or new.address == addresses[0] else best
        is_over.set()
        return best

    def is_exposed(self, port: int) -> bool:
        """Return whether any process listens on `port` on a non-loopback address."""
        listeners = [
            connection.laddr
            for connection in psutil.net_connections("tcp")
            if connection.status == "LISTEN"
        ]
        return any(
            address and address.port == port and not ip_address(address.ip).is_loopback
            for address in listeners
        )


def _answer(listener: socket.socket, word: str) -> None:
    """Reply to each client with `word` and the client's address, until the listener closes.

    Anyone can connect, so we do not record the clients. Each host reports the address that it
    received to the launcher instead.
    """
    with suppress(OSError):
        while True:
            client, source = listener.accept()
            with client, suppress(OSError):
                client.sendall(f"{word}{source[0]}\n".encode())
