"""A helper process that forwards a worker's connections to the relay on the master port."""

from __future__ import annotations

import json
import os
import socket
from contextlib import suppress
from weakref import WeakSet

from arignote.comm.relay.child import Child, Parent
from arignote.comm.relay.greeting import Greeting, dial
from arignote.comm.relay.streams import (
    NOTICE_SECONDS,
    Streams,
    end_with_parent,
    in_thread,
    say,
    shut_down,
)

_DIAL_SECONDS = 60.0
_LOST_RELAY_ADVICE = (
    "Check the network connection and make sure that the first host is up, then start the run "
    "again."
)


class Forwarder:
    """Starts and controls the process that forwards a worker's connections to the relay.

    All methods raise an OSError if the relay is unreachable.

    Args:
        host: the host name to use in reports of connection problems, or empty to disable them.
        way: a description of the connection, for those reports.
        seconds: the time after which an unresponsive connection is considered lost.
    """

    def __init__(self, relay: tuple[str, int], host: str, way: str, seconds: float) -> None:
        self._relay, self._seconds = relay, max(seconds, _DIAL_SECONDS)
        self._name = os.urandom(16).hex()
        self.child = Child(__name__)
        heartbeat = dial(relay, Greeting(self._name, "", host, float(seconds)), _DIAL_SECONDS)
        self.child.give(json.dumps([way if host else "", seconds]), [heartbeat])

    def forward(self, local: socket.socket, pair: str) -> None:
        """Forward `local` through the relay to the remote socket that uses the same `pair` name.

        If `local` is a listening socket, its first incoming connection is forwarded.
        """
        with local:
            remote = dial(self._relay, Greeting(self._name, pair), self._seconds)
            self.child.give(pair, [local, remote])


def main() -> None:
    """Run the forwarder, which sends heartbeats and proxies the sockets that its parent passes."""
    streams = Streams(serves_others=False)
    remote_ends: WeakSet[socket.socket] = WeakSet()

    def watch(heartbeat: socket.socket, way: str, seconds: float) -> None:
        def notify(is_silent: bool) -> None:
            silence = (
                f"has not responded for {NOTICE_SECONDS:g} s; waiting up to {seconds:g} s for it "
                "to recover"
            )
            if way:
                say(f"{way} {silence if is_silent else 'is back'}")

        problem = streams.beat(heartbeat, seconds, notify)
        if problem and way:
            say(f"{way} {problem}. {_LOST_RELAY_ADVICE}")
        if problem:
            shut_down(remote_ends)

    def forward(local: socket.socket, remote: socket.socket) -> None:
        with remote, suppress(OSError):
            if local.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                with local as listener:
                    local = listener.accept()[0]
            end_with_parent(local)
            remote_ends.add(remote)
            streams.join(local, remote)

    parent = Parent()
    for number, (text, sockets) in enumerate(parent.messages()):
        if number == 0:
            in_thread(watch, *sockets, *json.loads(text))
        else:
            in_thread(forward, *sockets)
    parent.close()
    streams.end()
