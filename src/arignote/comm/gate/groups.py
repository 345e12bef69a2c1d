"""Send the connections of every Gloo process group in this process through the gate.

Gloo listens on a loopback address that identifies its host. When it looks up a peer on another
host, it gets a port of the gate instead. Connections within a host stay direct.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlparse

from arignote.base.errors import UserError
from arignote.base.internals import gloo
from arignote.base.network import tcp_sockets
from arignote.base.wording import DIRECT_INSTEAD
from arignote.comm.gate import client, stores, users
from arignote.comm.gate.users import Place

_closed: set[Place] = set()
"""The ports of this process's groups, which have been closed after the groups had connected."""


def install() -> None:
    """Patch Gloo. This needs no rendezvous, so it also works in a worker's child processes."""
    address = str(client.FIRST_HOST + client.settings().host)
    gloo.patch_of_gloo(address, _port_for, _close_port).hold()
    for patch in (*gloo.patches_of_native_split(_split), *gloo.patches_of_rpc(_init_rpc)):
        patch.hold()


def _port_for(own: Place, peer: Place) -> int:
    """Return the port for a peer. Gloo connects from the higher address to the lower address."""
    host = int(ip_address(peer[0])) - int(client.FIRST_HOST)
    if not 0 <= host < client.settings().host:
        return peer[1]
    return client.ask("reach worker", host, *peer)[0]


def _sockets_at(places: Collection[Place]) -> Iterator[tuple[socket.socket, bool]]:
    """Yield this process's sockets on these ports, and whether each of them is listening."""
    for one in tcp_sockets():
        if one.getsockname() in places:
            yield one, bool(one.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))


def _close_port(place: Place) -> None:
    """Close a connected group's port, and drop any connections that other users have opened.

    Gloo accepts anyone. If another user has taken a peer's place, the group's first call fails.
    """
    _closed.add(place)
    for one, is_listening in _sockets_at([place]):
        if is_listening:
            # Gloo must keep its socket, but nobody can connect to it without this key.
            users.require_key(one, os.urandom(32))
    for one, is_listening in _sockets_at([place]):
        with suppress(OSError):
            if not (is_listening or users.is_own(one)):
                one.shutdown(socket.SHUT_RDWR)


def _split(original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Reopen the ports while PyTorch splits a group, because the new group may reuse its port."""
    places = set()
    for one, is_listening in _sockets_at(_closed):
        if is_listening:
            places.add(one.getsockname())
            users.require_key(one, b"")
    try:
        return original(*arguments, **options)
    finally:
        for place in places:
            _close_port(place)


def _init_rpc(original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    of_backend = options.get("rpc_backend_options", arguments[4] if arguments[4:] else None)
    refuse_between_hosts("PyTorch RPC", getattr(of_backend, "init_method", None))
    return original(*arguments, **options)


def refuse_between_hosts(feature: str, init_method: str | None) -> None:
    """Raise a UserError if a feature that opens its own ports would meet on another host."""
    url = urlparse(init_method or "env://")
    address = os.environ.get("MASTER_ADDR") if url.scheme == "env" else url.hostname
    if address and stores.host_of(address) not in (None, client.settings().host):
        raise UserError(
            f"{feature} opens its own connections between the hosts, which Arignote cannot "
            f"encrypt. {DIRECT_INSTEAD}"
        )
