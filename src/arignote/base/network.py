"""Query the network interfaces and routes of this host."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

_INTERFACES = Path("/sys/class/net")
_ADAPTERS = Path("/sys/class/infiniband")
_FAST_MBIT = 10_000


def interface_addresses() -> dict[str, list[str]]:
    """Return the IP addresses of each interface, IPv4 first."""
    import psutil

    families = (socket.AF_INET, socket.AF_INET6)
    return {
        name: [entry.address.partition("%")[0] for entry in entries if entry.family in families]
        for name, entries in psutil.net_if_addrs().items()
    }


def idle_interfaces() -> set[str]:
    """Return the network interfaces that are reported as down or without a carrier."""
    import psutil

    try:
        return {name for name, state in psutil.net_if_stats().items() if not state.isup}
    except OSError:
        return set()


def interfaces_with_speed() -> set[str]:
    """Return the interfaces that report a link speed, which typically excludes Wi-Fi and VPNs."""
    import psutil

    try:
        stated = [name for name, state in psutil.net_if_stats().items() if state.speed > 0]
        # The kernel makes up a speed for the TUN and TAP devices that many VPNs use.
        return {name for name in stated if not (_INTERFACES / name / "tun_flags").exists()}
    except OSError:
        return set()


def has_active_adapter() -> bool:
    """Return whether this host has an InfiniBand or RoCE adapter with an active port."""
    with suppress(OSError):
        return any("ACTIVE" in one.read_text().split() for one in _ADAPTERS.glob("*/ports/*/state"))
    return False


def has_fast_network() -> bool:
    """Return whether this host has InfiniBand, RoCE or a link of at least 10 Gbit/s."""
    # Virtual interfaces, such as Docker's, have no device, and claim a speed of 10 Gbit/s.
    for device in _INTERFACES.glob("*/device"):
        with suppress(OSError, ValueError):
            if int(device.with_name("speed").read_text()) >= _FAST_MBIT:
                return True
    return has_active_adapter()


def tcp_sockets() -> Iterator[socket.socket]:
    """Yield a temporary duplicate of each TCP socket of this process, including native ones."""
    for link in Path("/proc/self/fd").glob("*"):
        # Other threads may close a descriptor at any time.
        with suppress(OSError):
            if link.is_socket():
                with duplicate(int(link.name)) as one:
                    if one.proto == socket.IPPROTO_TCP:
                        yield one


def duplicate(descriptor: int) -> socket.socket:
    """Return a second handle of a socket, without changing the socket's blocking mode."""
    # With SOCK_NONBLOCK, Python leaves the blocking mode alone even if the script has set a default
    # timeout. The mode is shared with the descriptor's owner.
    return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=os.dup(descriptor))


def interface_of(address: str) -> str:
    """Return the name of the interface with `address`; empty if there is none."""
    return next((name for name, its in interface_addresses().items() if address in its), "")


def is_loopback_name(host: str) -> bool:
    """Return whether `host` is a loopback address or `localhost`, without resolving the name."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() in ("localhost", "ip6-localhost")


def route_to(host: str) -> tuple[str, str] | None:
    """Return the source and target address of packets for `host`; None if no route is known."""
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, target in socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                # Connecting a datagram socket sends nothing; it only asks the routing table.
                probe.connect(target)
                return probe.getsockname()[0].partition("%")[0], probe.getpeername()[0]
    return None
