"""Decide whether the workers connect through the master port, and lead gloo that way.

Each worker's gloo then listens on a loopback address of its own. For a peer on another host, it
finds the port of this worker's forwarder (`relay/`) in the store. So all groups of gloo are
forwarded, also the script's, and connections within a host stay direct.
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
from arignote.comm.connect_mode import AUTO, OR_ONE_PORT, TUNNEL, is_forwarding_asked, mode
from arignote.comm.interfaces import Endpoint
from arignote.comm.keepalive import seconds_of_silence
from arignote.comm.relay.forwarder import Forwarder
from arignote.comm.rendezvous import Members

_FIRST_ADDRESS = ip_address("127.77.0.1")
"""Worker 0 listens here, and the others at the following addresses."""
_WAY_VARIABLE = "ARIGNOTE_WAY"
"""A forwarded worker leaves its `Way` in this variable, for its children."""
_patch = internals.Holder()


class Direct(NamedTuple):
    """The workers connect to each other."""

    endpoints: list[Endpoint]


class Forwarded(NamedTuple):
    """The workers connect through the relay."""

    relay: master_port.RelayAddress
    cause: str = ""
    """Why direct connections fail; empty if the user has asked for the relay."""


class Way(NamedTuple):
    """How a worker reaches the relay."""

    host: str
    port: int
    seconds: float
    """The time after which a silent link counts as lost."""
    start: str
    """The name of this start of the run."""
    master: str
    """Worker 0's MASTER_ADDR."""


def way_of_worker() -> Way | None:
    """Return the way of the worker whose child this process is; None if that is not forwarded."""
    text = os.environ.get(_WAY_VARIABLE)
    return Way(*json.loads(text)) if text else None


def take_way(members: Members, seconds: float, *, uses_nccl: bool = False) -> list[Endpoint] | None:
    """Take the `best_way`: return its endpoints, or start to forward and return None; collective.

    Args:
        seconds: the timeout of the workers' collectives.
        uses_nccl: whether direct connections must also serve NCCL.

    Raises:
        UserError: the user has asked for the master port, but it cannot be used.
        LostWorkerError: a worker or the relay has stopped answering.
    """
    os.environ.pop(_WAY_VARIABLE, None)  # A worker of another run may have started this one.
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
    """Return how the workers should connect, which is the same on all of them; collective."""
    spans_hosts = len({peer.host for peer in members.peers}) > 1
    if spans_hosts and is_forwarding_asked():
        relay = master_port.find_relay(members.store)
        members.refuse(_obstacles(members, relay))
        assert relay is not None
        return Forwarded(relay)
    endpoints = interfaces.choose_interfaces(members)
    # An interface that is missing may be the user's VPN, which we must not bypass.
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
    """Try the connections to gloo's interfaces; return a line for each failure; collective."""
    if lines := list(interfaces.unusable_interfaces(members, endpoints)):
        return lines
    own = endpoints[members.rank]

    def dials(target: Endpoint) -> bool:
        # gloo works behind a firewall or NAT that only blocks the other direction.
        return ip_address(target.address).packed <= ip_address(own.address).packed

    return list(ports.unreachable([own], members.rank, members.gather, dials).values())


def _obstacles(members: Members, relay: master_port.RelayAddress | None) -> list[str]:
    """Return why the workers cannot use the relay; collective."""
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
    """Lead the new groups of gloo in this process through the relay.

    Args:
        reports: whether this process says so if the connection of its host breaks.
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
        # gloo dials from the higher address to the lower one. So the forwarder listens in the
        # place of a lower peer, and dials in the place of a higher one.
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
    """Let new groups of gloo connect directly again. A forked child inherits its worker's patch."""
    _patch.remove()
