"""Use TCP keepalive to distinguish a host that is down from a host whose script is just busy.

A host that loses power or its network does not close its connections. So we enable keepalive on
Gloo's or MPI's connections to each remote host. The remote kernel answers the probes even if the
script is stuck in a call that holds the GIL. This detects nothing on networks without TCP, such as
InfiniBand.
"""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain

from arignote.base import outage
from arignote.base.env_vars import HOSTS_VARIABLE
from arignote.base.network import duplicate, interface_addresses, tcp_sockets
from arignote.comm.base import Communicator

_TCP_INFO = struct.Struct("=2xBB52xI")
"""From Linux's `tcp_info`: unanswered retransmissions and probes, and ms since the last answer."""
_PROBES_IN_A_TIMEOUT = 8
_MOST_PROBES = 127
_LONGEST_PAUSE_SECONDS = 32767
"""Linux's maximum values. With fewer probes, the kernel might drop the connection too early."""


def seconds_of_silence(timeout_seconds: float) -> float:
    """Return how long a remote host may be unresponsive before it is considered lost.

    Over ssh, the launcher decides when a host is lost, even if the script's timeout is short.
    """
    least = outage.DEFAULT_SECONDS if HOSTS_VARIABLE in os.environ else 0.0
    return outage.timeout_for_outage(max(timeout_seconds, least), hosts=2)


class Keepalive:
    """A context manager that monitors the remote hosts of `comm` with TCP keepalive.

    All ranks must construct it together.
    """

    def __init__(self, comm: Communicator) -> None:
        own = list(chain(*interface_addresses().values()))
        self._hosts: dict[str, str] = {}
        """The host of each remote address."""
        if comm.host_count > 1:
            found = comm.allgather_object(own, "the addresses of the hosts")
            for peer, theirs in zip(comm.peers, found, strict=True):
                self._hosts |= dict.fromkeys(set(theirs) - set(own), peer.host)
        self._comm = comm
        self._connections: list[tuple[str, socket.socket]] = []

    def __enter__(self) -> None:
        self.timeout_seconds = seconds_of_silence(self._comm.timeout_seconds)
        self._begun = time.monotonic()
        pause = int(min(1 + self.timeout_seconds / _PROBES_IN_A_TIMEOUT, _LONGEST_PAUSE_SECONDS))
        for address, connection in _tcp_connections():
            if address in self._hosts:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, pause)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, pause)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _MOST_PROBES)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                self._connections.append((self._hosts[address], duplicate(connection.fileno())))

    def __exit__(self, *_: object) -> None:
        while self._connections:
            self._connections.pop()[1].close()

    def has_vanished(self, host: str) -> bool:
        """Return whether `host` has ignored probes on all connections for the whole timeout."""
        was_asked = False
        for connection in (one for its_host, one in self._connections if its_host == host):
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            retransmissions, probes, silent_ms = _TCP_INFO.unpack(info)
            if min(silent_ms / 1000, time.monotonic() - self._begun) < self.timeout_seconds:
                return False
            # Require more than one probe, because the reply to the last may be in flight.
            was_asked = was_asked or retransmissions + probes > 1
        return was_asked


def _tcp_connections() -> Iterator[tuple[str, socket.socket]]:
    """Yield the remote address and socket of each open TCP connection of this process."""
    for connection in tcp_sockets():
        # A socket may have no peer.
        with suppress(OSError):
            yield connection.getpeername()[0].removeprefix("::ffff:").partition("%")[0], connection
