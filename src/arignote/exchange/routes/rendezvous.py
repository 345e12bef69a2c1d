"""Rendezvous for torch.distributed process groups, without any configuration.

Worker 0 opens a key-value store on a free port and sends its address to the others over MPI.
Across hosts, each worker tries worker 0's addresses until one works, and then advertises the local
address of that connection. The store listens on only one address.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from datetime import timedelta
from typing import Any

import psutil

from arignote.base.errors import UserError
from arignote.base.lazy import LazyModule
from arignote.comm.base import Communicator

dist: Any = LazyModule("torch.distributed")
_LOOPBACK = "127.0.0.1"
_CONNECT_SECONDS = 5.0


def open_store(comm: Communicator, name: str) -> tuple[Any, str]:
    """Open a TCPStore on worker 0, and connect all workers to it. All ranks must call this.

    Returns:
        The store, and the address at which other workers can reach this one.

    Raises:
        UserError: a worker cannot reach worker 0 at any address.
    """
    what = f"the start of {name}"
    timeout = timedelta(seconds=comm.timeout_seconds)
    # Only worker 0 listens.
    listeners = (
        _listen([_LOOPBACK] if comm.host_count == 1 else addresses()) if comm.rank == 0 else {}
    )
    candidates = comm.allgather_object(
        [place.getsockname()[:2] for place in listeners.values()], what
    )[0]
    theirs, own = ([], "") if comm.rank == 0 else _reach(candidates)
    answers = comm.allgather_object(theirs, what)
    for peer, answer in zip(comm.peers[1:], answers[1:], strict=True):
        if not answer:
            for listener in listeners.values():
                listener.close()
            places = ", ".join(f"{address} port {port}" for address, port in candidates)
            raise UserError(
                f"{name} cannot start, because {peer} cannot reach worker 0 at any of its "
                f"addresses ({places}). Allow these connections in the firewall, or pass "
                "--exchange asa:fp32"
            )
    # Take the last candidate that any worker chose, since that worker cannot reach earlier ones.
    address, port = max(answers[1:], key=candidates.index, default=candidates[0])
    if comm.rank == 0:
        chosen = listeners.pop(address).detach()
        for listener in listeners.values():
            listener.close()
        store = dist.TCPStore(
            *(address, port),
            is_master=True,
            timeout=timeout,
            wait_for_workers=False,
            master_listen_fd=chosen,
        )
    # Behind a gate, the store replaces its listening socket, so nobody may connect earlier.
    comm.synchronize(what)
    if comm.rank:
        own = own if theirs == [address, port] else _reach([[address, port]])[1]
        store = dist.TCPStore(address, port, is_master=False, timeout=timeout)
    # Worker 0's store must exist until all have connected.
    comm.synchronize(what)
    return store, own or address


def _listen(places: list[str]) -> dict[str, socket.socket]:
    """Open a listening socket on a free port for each address that can be bound."""
    listeners = {}
    for address in places:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with suppress(OSError):
            listeners[address] = socket.create_server((address, 0), family=family)
    return listeners


def addresses() -> list[str]:
    """Return this host's IP addresses, IPv4 first, excluding loopback and IPv6 link-local."""
    found: dict[int, list[str]] = {socket.AF_INET: [], socket.AF_INET6: []}
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            local = entry.address.startswith(("127.", "::1", "fe80:"))
            if entry.family in found and not local and psutil.net_if_stats()[name].isup:
                found[entry.family].append(entry.address)
    return [*found[socket.AF_INET], *found[socket.AF_INET6]]


def _reach(candidates: list[list[Any]]) -> tuple[list[Any], str]:
    """Return the first reachable [address, port] and the local address used, or empty values."""
    for address, port in candidates:
        try:
            with socket.create_connection((address, port), _CONNECT_SECONDS) as probe:
                return [address, port], str(probe.getsockname()[0])
        except OSError:
            continue
    return [], ""
