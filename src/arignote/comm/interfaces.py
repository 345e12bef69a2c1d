"""Choose the network interface on which Gloo listens for connections from other workers.

Gloo uses the interface in GLOO_SOCKET_IFNAME, or else the address that the host name resolves to.
On stock Debian and Ubuntu, that is 127.0.1.1, which no other host can reach.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from ipaddress import ip_address

from arignote.base.network import interface_addresses, interface_of, route_to
from arignote.comm.rendezvous import Members

INTERFACE_VARIABLE = "GLOO_SOCKET_IFNAME"
FIREWALL = (
    "A firewall or NAT is probably blocking the port. To use only the master port, run a PyTorch "
    "launcher such as torchrun on every host with ARIGNOTE_CONNECT=one-port"
)


@dataclass(frozen=True)
class Endpoint:
    """The host, network interface and IP address on which a worker's Gloo or NCCL listens."""

    host: str
    interface: str
    address: str
    """The IP address, or an empty string if the host has no such interface."""
    routed: str
    """The interface that leads to the other hosts; empty if none is known."""
    is_chosen: bool = False
    """Whether Arignote chose this interface because Gloo's default was loopback."""
    variable: str = INTERFACE_VARIABLE
    """The environment variable that selects the interface."""

    def __str__(self) -> str:
        return f"{self.host} at {self.address} ({self.interface})"

    @property
    def is_off_route(self) -> bool:
        """Whether traffic to the other hosts is routed through a different interface."""
        return self.routed not in ("", self.interface)

    @property
    def remedy(self) -> str:
        """Advice on which environment variable to set if this is the wrong network interface."""
        if self.routed:
            return f"set {self.variable}={self.routed} on {self.host}"
        return (
            f"set {self.variable} on {self.host} to the network interface that connects the hosts"
        )


def choose_interfaces(members: Members) -> list[Endpoint]:
    """Choose Gloo's interface, and return all workers' endpoints. All ranks must call this.

    If Gloo would default to loopback although some peers are remote, this selects the interface
    that routes to those peers.
    """
    host = members.peers[members.rank].host
    routed = ""
    if members.remote:
        routes = members.gather("route", route_to(members.master))
        candidates = map(interface_of, _addresses_toward_peers(members, routes))
        routed = next(filter(None, candidates), "")
    named = os.environ.get(INTERFACE_VARIABLE, "")
    # torch ignores a value of one character.
    if len(named) > 1:
        own = Endpoint(host, named, _address_of(named), routed)
    elif _is_loopback(address := _default_address()) and routed:
        # This also applies to the script's own Gloo groups. NCCL does not read the variable.
        os.environ[INTERFACE_VARIABLE] = routed
        own = Endpoint(host, routed, _address_of(routed), routed, is_chosen=True)
    else:
        own = Endpoint(host, interface_of(address) or "its name", address, routed)
    return [Endpoint(**fields) for fields in members.gather("endpoint", asdict(own))]


def interface_of_gloo() -> str:
    """Return the name of the interface on which Gloo listens, or "" if it is unknown."""
    named = os.environ.get(INTERFACE_VARIABLE, "")
    return named.partition(",")[0] if len(named) > 1 else interface_of(_default_address())


def unusable_interfaces(members: Members, endpoints: Sequence[Endpoint]) -> Iterator[str]:
    """Yield an error message for each endpoint on which Gloo is certain to fail."""
    for one in dict.fromkeys(endpoints):
        if not one.address:
            cause = f"it has no network interface {one.interface} with an IP address"
        elif members.remote and _is_loopback(one.address):
            cause = f"Gloo would listen on the loopback address {one.address}"
        else:
            continue
        yield (
            f"{one.host} cannot connect to the other workers because {cause}. To fix this, "
            f"{one.remedy}."
        )


def likely_cause(endpoints: Sequence[Endpoint]) -> str:
    """Return the likely cause of failed connections to these endpoints, and how to fix it."""
    for one in endpoints:
        if one.is_off_route:
            return (
                f"The network interface {one.interface} is probably the wrong one, so {one.remedy}"
            )
    return FIREWALL


def _addresses_toward_peers(members: Members, routes: Sequence[list[str] | None]) -> Iterator[str]:
    """Yield candidate addresses at which remote peers might reach this host, best first."""
    theirs = [route for rank in members.remote if (route := routes[rank])]
    # On the master host, prefer the address that the other workers connected to.
    yield from (target for _, target in theirs if not _is_loopback(target))
    # If that address is behind NAT, or the store is a file, use the route to a peer instead.
    targets = [members.master, *(source for source, _ in theirs)]
    targets += dict.fromkeys(members.notes[rank]["name"] for rank in members.remote)
    for source, _ in filter(None, map(route_to, targets)):
        if not _is_loopback(source):
            yield source


def _default_address() -> str:
    """Return Gloo's default address: the first bindable address that the host name resolves to."""
    with suppress(OSError, UnicodeError):
        found = socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM)
        for family, kind, _, _, place in found:
            with suppress(OSError), socket.socket(family, kind) as trial:
                trial.bind(place)
                return str(place[0])
    return "127.0.0.1"


def _address_of(interfaces: str) -> str:
    """Return the first IP address of an interface list such as `eth0,eth1`.

    Return an empty string if any of the interfaces has no address.
    """
    known = interface_addresses()
    found = [known.get(name, []) for name in interfaces.removesuffix(",").split(",")]
    return found[0][0] if all(found) else ""


def _is_loopback(address: str) -> bool:
    return ip_address(address).is_loopback
