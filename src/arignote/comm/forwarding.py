"""Decide whether hosts connect directly or through the master port, and redirect Gloo if needed.

With forwarding, Gloo listens on a separate loopback address in each worker. When it looks up a
remote peer in the store, it gets a port of this worker's forwarder process (`relay/`) instead. So
all Gloo process groups are forwarded, including the script's, while connections within a host stay
direct. In a run over ssh, the gate (`gate/`) forwards the connections instead.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from typing import NamedTuple

from arignote.base import internals
from arignote.base.env_vars import CONNECT_VARIABLE
from arignote.base.errors import LostWorkerError
from arignote.base.internals import gloo
from arignote.comm import interfaces, master_port, nccl_setup, ports, waiting
from arignote.comm.connect_mode import (
    AUTO,
    OR_ONE_PORT,
    TUNNEL,
    has_gate,
    is_forwarding_asked,
    mode,
)
from arignote.comm.interfaces import Endpoint
from arignote.comm.keepalive import seconds_of_silence
from arignote.comm.relay.forwarder import Forwarder
from arignote.comm.rendezvous import Members

_FIRST_ADDRESS = ip_address("127.77.0.1")
"""Worker 0 listens here, and the others at the following addresses."""
_WAY_VARIABLE = "ARIGNOTE_WAY"
"""The environment variable that passes a worker's relay settings (`Way`) to its children."""
_patch = internals.Holder()


class Direct(NamedTuple):
    """The connection mode in which workers connect directly to each other's endpoints."""

    endpoints: list[Endpoint]


class Forwarded(NamedTuple):
    """The connection mode in which traffic between hosts goes through the master port's relay."""

    relay: master_port.RelayAddress
    cause: str = ""
    """Why direct connections fail; empty if the user has asked for the relay."""


class Way(NamedTuple):
    """The settings that a worker needs to connect to the relay on the master port."""

    host: str
    port: int
    seconds: float
    """The time after which an unresponsive connection is considered lost."""
    start: str
    """A unique ID of this launch or restart of the workers."""
    master: str
    """Worker 0's MASTER_ADDR."""


def way_of_worker() -> Way | None:
    """Return the relay settings inherited from the parent worker, or None if it has none."""
    text = os.environ.get(_WAY_VARIABLE)
    return Way(*json.loads(text)) if text else None


def take_way(members: Members, seconds: float, *, uses_nccl: bool = False) -> list[Endpoint] | None:
    """Choose the connection mode, and start forwarding if needed. All ranks must call this.

    Return the workers' endpoints for direct connections, or None if traffic is forwarded.

    Args:
        seconds: the timeout of the workers' collectives.
        uses_nccl: whether direct connections must also work for NCCL.

    Raises:
        UserError: ARIGNOTE_CONNECT requests the relay, but the relay cannot be used.
        LostWorkerError: a worker or the relay has stopped answering.
    """
    os.environ.pop(_WAY_VARIABLE, None)  # A worker of another run may have started this one.
    if has_gate() and len({peer.host for peer in members.peers}) > 1:
        internals.require(gloo.ADDRESSES, "encrypting the traffic between hosts")
        return None
    best = best_way(members, uses_nccl=uses_nccl)
    if isinstance(best, Direct):
        return best.endpoints
    if best.cause and members.is_first_of_host:
        waiting.say(
            f"routing all traffic between hosts through the master port because {best.cause}"
        )
    master = members.gather("master", os.environ.get("MASTER_ADDR", ""))[0]
    way = Way(best.relay.host, best.relay.port, seconds_of_silence(seconds), members.start, master)
    os.environ[_WAY_VARIABLE] = json.dumps(way)
    forward_gloo(members, way, reports=members.is_first_of_host)
    return None


def best_way(members: Members, *, uses_nccl: bool) -> Direct | Forwarded:
    """Choose between direct connections and the relay. All ranks must call this."""
    spans_hosts = len({peer.host for peer in members.peers}) > 1
    if spans_hosts and is_forwarding_asked():
        relay = master_port.find_relay(members.store)
        members.refuse(_obstacles(members, relay))
        assert relay is not None
        return Forwarded(relay)
    endpoints = interfaces.choose_interfaces(members)
    # A missing interface may be the user's VPN, which we must not bypass.
    may_forward = mode() == AUTO and members.remote and all(one.address for one in endpoints)
    relay = master_port.find_relay(members.store) if may_forward else None
    if relay is None:
        return Direct(endpoints)
    failures = direct_failures(members, endpoints)
    failures = failures or nccl_setup.failures_between_hosts(members, uses_nccl=uses_nccl)
    if not failures or _obstacles(members, relay):
        return Direct(endpoints)
    cause = failures[0].removesuffix(f". {interfaces.FIREWALL}").removesuffix(OR_ONE_PORT)
    return Forwarded(relay, cause)


def direct_failures(members: Members, endpoints: Sequence[Endpoint]) -> list[str]:
    """Test Gloo's direct connections, and return error messages. All ranks must call this."""
    if lines := list(interfaces.unusable_interfaces(members, endpoints)):
        return lines
    own = endpoints[members.rank]

    def dials(target: Endpoint) -> bool:
        # Gloo only connects from the higher address to the lower one, so it still works if a
        # firewall or NAT blocks the other direction.
        return ip_address(target.address).packed <= ip_address(own.address).packed

    return list(ports.unreachable([own], members.rank, members.gather, dials).values())


def _obstacles(members: Members, relay: master_port.RelayAddress | None) -> list[str]:
    """Return the reasons why the workers cannot use the relay. All ranks must call this."""
    setting = f"{CONNECT_VARIABLE}={mode()}"
    own = ""
    if relay is None or (mode() == TUNNEL and not relay.is_on_loopback):
        own = (
            f"{setting} needs a relay on the master port, but {members.peers[0].host} has not "
            "started one. Set this environment variable on all hosts before you start the "
            "launcher. The script must also call init_process_group with env:// or tcp:// instead "
            "of a file or a custom store."
        )
    elif not internals.works(gloo.ADDRESSES):
        own = (
            f"{setting} does not work with the Gloo backend of torch "
            f"{members.notes[members.rank]['torch']} on {members.peers[members.rank].host}. "
            "Upgrade Arignote, or install an older version of torch."
        )
    return list(filter(None, members.gather("obstacles", own)))


def forward_gloo(members: Members, way: Way, *, reports: bool) -> None:
    """Route this process's future Gloo connections to remote hosts through the relay.

    Args:
        reports: whether this process prints a message if its host loses the connection.
    """
    global _patch
    own = members.peers[members.rank]
    remote = {str(_FIRST_ADDRESS + peer.rank) for peer in members.peers if peer.host != own.host}
    name = "the tunnel at" if mode() == TUNNEL else "the connection to"
    name += f" {way.host}, port {way.port},"

    def lost(error: OSError) -> LostWorkerError:
        return LostWorkerError(
            f"{own} cannot use {name} ({error.strerror or error}). Check the connection, and make "
            "sure that the first host is still running."
        )

    try:
        forwarder = Forwarder((way.host, way.port), own.host if reports else "", name, way.seconds)
    except OSError as error:
        raise lost(error) from None

    def redirect(listener: gloo.Place, peer: gloo.Place) -> int:
        if peer[0] not in remote:
            return peer[1]
        # Gloo connects from the higher address to the lower address. So the forwarder listens on
        # behalf of a lower peer, and connects on behalf of a higher peer.
        gloo_dials = ip_address(listener[0]).packed > ip_address(peer[0]).packed
        try:
            if gloo_dials:
                local = socket.create_server((peer[0], 0))
            else:
                local = socket.create_connection(listener)
            port: int = local.getsockname()[1]
            forwarder.forward(local, f"{members.start} {sorted([listener, peer])}")
        except OSError as error:
            raise lost(error) from None
        return port

    stop_forwarding()
    _patch = gloo.patch_of_gloo(str(_FIRST_ADDRESS + members.rank), redirect).hold()


def stop_forwarding() -> None:
    """Make new Gloo process groups connect directly again, without the relay.

    A forked child process inherits the forwarding patch from its worker.
    """
    _patch.remove()
