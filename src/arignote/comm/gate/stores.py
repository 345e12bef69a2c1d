"""Put every TCPStore of this process behind the gate, and reach other hosts' stores through it."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

from arignote.base.errors import UserError
from arignote.base.internals.rendezvous import patch_of_store
from arignote.base.lazy import LazyModule
from arignote.base.network import duplicate
from arignote.comm.gate import client
from arignote.comm.gate.users import LOOPBACK

_dist: Any = LazyModule("torch.distributed")
_served: set[int] = set()
"""The ports on which this process has opened a store."""


def install() -> None:
    """Patch TCPStore. This needs no rendezvous, so it also works in a worker's child processes."""
    client.settings()
    patch_of_store(_construct).hold()


def _construct(original: Callable[..., None], store: Any, given: dict[str, Any]) -> None:
    settings, port = client.settings(), given.get("port", 0)
    is_server, of_script = given.get("is_master"), given.get("master_listen_fd")
    host = settings.host if is_server else host_of(given.get("host_name", ""))
    if host is None:
        original(store, **given)
        return
    if port and port == settings.master_port:
        port = settings.store_ports[host]
    changes = _as_server(port, of_script) if is_server else {"port": _port_to(host, port)}
    original(store, **given | changes | {"host_name": LOOPBACK})


def _port_to(host: int, port: int) -> int:
    """Return the gate's port for a store. On this host too, the gate checks who owns the store."""
    try:
        return client.ask("reach store", host, port)[0]
    except OSError as error:
        raise UserError(
            f"cannot connect to the TCPStore on port {port} of host {host + 1} ({error.strerror}). "
            "An ssh tunnel leads only to earlier hosts, so open the store on the first host."
        ) from None


def _as_server(port: int, of_script: int | None) -> dict[str, Any]:
    """Return the arguments for a store that listens behind the gate.

    Args:
        of_script: a listening socket that the script has passed for the store, which we replace.
    """
    if of_script is not None:
        with duplicate(of_script) as listener, socket.socket() as placeholder:
            port = port or listener.getsockname()[1]
            os.dup2(placeholder.fileno(), of_script, inheritable=False)
    try:
        port, [file] = client.ask("serve store", port)
    except OSError as error:
        if error.errno == errno.EADDRINUSE and port in _served:
            # PyTorch either shares this process's server with the new store, or fails.
            return {"port": port}
        # Elastic torchrun catches PyTorch's error type, and connects to the port instead.
        code = errno.errorcode.get(error.errno or 0)
        raise _dist.DistNetworkError(
            f"cannot listen on port {port}: {code}, {str(error.strerror).lower()}"
        ) from None
    _served.add(port)
    if of_script is not None:
        os.dup2(file, of_script, inheritable=False)
        os.close(file)
    file = file if of_script is None else of_script
    return {"port": port, "master_listen_fd": file}


def host_of(name: str) -> int | None:
    """Return the index of the host with this name or address, or None if it is not in the run."""
    settings, name = client.settings(), name.strip("[]")
    if name in settings.names:
        return settings.names[name]
    with suppress(OSError, ValueError):
        for *_, place in socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM):
            address = ip_address(place[0])
            if str(address) in settings.names or address.is_loopback or address.is_unspecified:
                return settings.names.get(str(address), settings.host)
    return None
