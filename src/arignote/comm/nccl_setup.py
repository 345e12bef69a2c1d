"""Detect network problems that would prevent NCCL from connecting, without initializing NCCL.

NCCL chooses network interfaces by name and ignores the routing table. We follow
`ncclFindInterfaces` in its src/misc/socket.cc, except for the hint that it takes from NCCL_COMM_ID.
"""

from __future__ import annotations

import ctypes
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import NamedTuple

from arignote.base import accelerator, network
from arignote.comm import agreement, interfaces, ports, waiting
from arignote.comm.base import Communicator, Peer
from arignote.comm.connect_mode import OR_ONE_PORT
from arignote.comm.interfaces import Endpoint
from arignote.comm.rendezvous import Members

INTERFACE_VARIABLE = "NCCL_SOCKET_IFNAME"
_DEFAULT_PATTERNS = ("ib", "^docker,lo,virbr", "docker", "lo", "virbr")
_MOST_INTERFACES = 16
"""NCCL's MAX_IFS."""
_SKIPS_IDLE_SINCE = (2, 28)
"""Older NCCL versions also select interfaces that are not running (NVIDIA/nccl#1798)."""
_INFINIBAND = Path("/dev/infiniband")
_VERBS = "libibverbs.so.1"

_trials: dict[str, dict[Endpoint, str]] = {}
"""Cached connection tests per set of workers and interfaces, since a blocked port takes seconds."""


@dataclass
class Setup:
    """The results of checking the NCCL configuration of all workers, identical on every rank."""

    versions: list[str] = field(default_factory=list)
    endpoints: list[Endpoint] = field(default_factory=list)
    """Each worker's first endpoint, which NCCL uses to bootstrap."""
    certain: list[str] = field(default_factory=list)
    """Problems that will prevent NCCL from starting."""
    likely: list[str] = field(default_factory=list)
    """Problems that depend on choices by NCCL that we cannot predict."""
    better_interfaces: dict[str, str] = field(default_factory=dict)
    """What to set NCCL_SOCKET_IFNAME to, for the hosts on which NCCL's choice does not work."""
    unreachable: set[Endpoint] = field(default_factory=set)
    has_plugin: bool = False
    """Whether all workers request a network plugin, which selects its own devices."""

    @property
    def problems(self) -> list[str]:
        """A message for each certain or likely problem, including how to fix it."""
        return self.certain + self.likely


class _InterfaceChoice(NamedTuple):
    """A new value for NCCL_SOCKET_IFNAME and the reason for it. Empty if no change is needed."""

    value: str = ""
    reason: str = ""


class _Workers(NamedTuple):
    """The workers that take part in the NCCL checks, and a function to all-gather among them."""

    rank: int
    peers: Sequence[Peer]
    routed: str
    gather: ports.Gather

    @property
    def host(self) -> str:
        return self.peers[self.rank].host


def _connected(comm: Communicator, what: str) -> _Workers:
    routed = _working_interface(comm)
    return _Workers(comm.rank, comm.peers, routed, lambda _, one: comm.allgather_object(one, what))


def examine(comm: Communicator, what: str) -> Setup:
    """Compare NCCL versions and test connectivity. All ranks must have NCCL and call this."""
    return _examine(_connected(comm, what))


def failures_between_hosts(members: Members, *, uses_nccl: bool) -> list[str]:
    """Return the NCCL problems that forwarding through the master port would avoid.

    Problems that `choose_interface` can fix are left out. All ranks must call this.
    """
    workers = _Workers(members.rank, members.peers, interfaces.interface_of_gloo(), members.gather)
    _, setup = _best_choice(workers, uses_nccl)
    # A missing interface may be the user's VPN, and NCCL also needs it within a host.
    if not all(one.address for one in setup.endpoints):
        return []
    # These checks cover only NCCL's built-in networks, and the relay is far slower than a plugin.
    return setup.certain if setup.has_plugin else setup.problems


def choose_interface(comm: Communicator, what: str, *, uses_nccl: bool) -> list[str]:
    """Set NCCL_SOCKET_IFNAME if NCCL's default interface would be unreachable or slow.

    All ranks must call this. NCCL reads the variable only once, so call this before creating any
    NCCL communicator.

    Returns:
        The problems between the hosts that remain.
    """
    if comm.host_count == 1:
        return []
    workers = _connected(comm, what)
    better, setup = _best_choice(workers, uses_nccl)
    if better.value:
        os.environ[INTERFACE_VARIABLE] = better.value
        if comm.local_rank == 0:
            waiting.say(
                f"setting {INTERFACE_VARIABLE}={better.value} on {workers.host} because "
                f"{better.reason}"
            )
    return setup.problems


def advice_for_wait(comm: Communicator) -> str:
    """Return troubleshooting advice for when NCCL hangs although the checks found no problem."""
    spans_hosts = comm.host_count > 1
    # We cannot test whether the InfiniBand adapters of two hosts can reach each other.
    names = ["NCCL_P2P_DISABLE", *["NCCL_IB_DISABLE"] * spans_hosts]
    untried = " or ".join(f"{name}=1" for name in names if os.environ.get(name) != "1")
    more = "" if os.environ.get("NCCL_DEBUG") == "INFO" else "set NCCL_DEBUG=INFO for details, and "
    advice = f"{more}check {INTERFACE_VARIABLE}" + (untried and f", or try {untried}")
    return advice + OR_ONE_PORT * spans_hosts


def _best_choice(workers: _Workers, uses_nccl: bool) -> tuple[_InterfaceChoice, Setup]:
    """Choose this worker's NCCL interfaces, and return the choice and the check results."""
    users = workers.gather("nccl/users", uses_nccl and bool(accelerator.nccl_version()))
    if not any(users):
        return _InterfaceChoice(), Setup()
    if not all(users):
        user, other = (workers.peers[users.index(one)] for one in (True, False))
        line = (
            f"worker {user.rank} on {user.host} would use NCCL, but worker {other.rank} on "
            f'{other.host} would not. Use the "gloo" backend{OR_ONE_PORT}'
        )
        return _InterfaceChoice(), Setup(certain=[line])
    better = _without_unknown_speeds(workers)
    setup = _examine(workers, better.value)
    if not setup.better_interfaces:
        return better, setup
    if workers.host in setup.better_interfaces and not _setting(INTERFACE_VARIABLE):
        own = own_endpoints(workers.host, workers.routed, better.value)
        # A working interface from NCCL's defaults may be faster than the routed interface.
        names = [one.interface for one in own if one not in setup.unreachable]
        better = _InterfaceChoice(
            _pattern_for(names or [setup.better_interfaces[workers.host]]),
            "the other hosts cannot reach a network interface that NCCL would choose by default",
        )
    return better, _examine(workers, better.value)


def _without_unknown_speeds(workers: _Workers) -> _InterfaceChoice:
    """Exclude interfaces of unknown speed (Wi-Fi, VPNs) if a wired link reaches the other hosts.

    NCCL selects the fastest interface, and treats an unknown speed as 10 Gbit/s
    (`ncclNetSocketGetSpeed`). It would therefore prefer such an interface to 1 or 2.5 Gbit/s
    Ethernet.
    """
    if _setting(INTERFACE_VARIABLE) or _names_plugin():
        return _InterfaceChoice()
    names = [one.interface for one in own_endpoints(workers.host, workers.routed)]
    with_speed = network.interfaces_with_speed()
    known = [name for name in names if name in with_speed]
    unknown = [name for name in names if name not in with_speed]
    if workers.routed not in known or not unknown:
        return _InterfaceChoice()
    reason = f"NCCL might otherwise choose {' or '.join(unknown)}, whose speed is unknown"
    return _InterfaceChoice(_pattern_for(known), reason)


def _pattern_for(names: Sequence[str]) -> str:
    """Return a value for NCCL_SOCKET_IFNAME that matches exactly these interfaces."""
    pattern = ",".join(names)
    # Without the "=", eth1 would also match eth10.
    means_more = any(_matches(name, pattern) and name not in names for name, _ in _addresses())
    return f"={pattern}" if means_more else pattern


def _examine(workers: _Workers, named: str = "") -> Setup:
    own = own_endpoints(workers.host, workers.routed, named)
    note = {"name": workers.host, "NCCL": accelerator.nccl_version(), "card": _takes_card()}
    note |= {"plug-in": _names_plugin(), "endpoints": [asdict(one) for one in own]}
    notes = workers.gather("nccl/setup", note)
    firsts = [Endpoint(**one["endpoints"][0]) for one in notes]
    found = Setup([one["NCCL"] for one in notes], firsts, [*agreement.different_nccl(notes)])
    found.has_plugin = all(one["plug-in"] for one in notes)
    failures = {
        one: (
            f"NCCL cannot find a network interface {one.interface} with an IP address on "
            f"{one.host}. To fix this, {one.remedy}."
        )
        for one in firsts
        if not one.address
    }
    if not failures and len({peer.host for peer in workers.peers}) > 1:
        # The key includes the process IDs, so either all workers have it cached or none do.
        key = json.dumps([[peer.pid for peer in workers.peers], notes], sort_keys=True)
        if key not in _trials:
            _trials[key] = ports.unreachable(own, workers.rank, workers.gather)
        found.unreachable = set(_trials[key])
        for one, line in _trials[key].items():
            # Report each host once, because the same fix applies to all of its interfaces.
            if all(one.host != other.host for other in failures):
                verb = "uses" if one in firsts else "may also use"
                failures[one] = f"NCCL {verb} {one.interface} on {one.host}, but {line}"
        found.likely += _unlike_networks(notes)
    for one, line in failures.items():
        (found.certain if one in firsts else found.likely).append(line)
    found.better_interfaces = {one.host: one.routed for one in failures if one.is_off_route}
    return found


def _unlike_networks(notes: agreement.Notes) -> Iterator[str]:
    """Yield an error message if NCCL would use InfiniBand or RoCE on only some of the hosts."""
    hosts = {note["card"]: note["name"] for note in reversed(notes)}
    if len(hosts) > 1:
        yield (
            f"NCCL would use InfiniBand or RoCE on {hosts[True]}, but TCP sockets on "
            f"{hosts[False]}. Set NCCL_IB_DISABLE=1 on all hosts{OR_ONE_PORT}"
        )


def _names_plugin() -> bool:
    """Return whether the user has requested an NCCL network plugin instead of sockets or IB."""
    if name := _setting("NCCL_NET").lower():
        return name not in ("socket", "ib")
    return _setting("NCCL_NET_PLUGIN").lower() not in ("", "none")


def _takes_card() -> bool:
    """Return whether NCCL would use InfiniBand or RoCE, following the logic of `ncclIbInit`."""
    if _setting("NCCL_IB_DISABLE") == "1" or _setting("NCCL_NET").lower() == "socket":
        return False
    with suppress(OSError):
        # A container sees the host's adapters in /sys even if it cannot use them.
        if _INFINIBAND.exists() and network.has_active_adapter():
            ctypes.CDLL(_VERBS)
            return True
    return False


def own_endpoints(host: str, routed: str, named: str = "") -> list[Endpoint]:
    """Return the network interfaces and addresses on which NCCL may listen on this host.

    If no interface matches, the result is a single endpoint with an empty address.

    Args:
        named: a value to assume for NCCL_SOCKET_IFNAME.
    """
    named = named or _setting(INTERFACE_VARIABLE)
    candidates = list(_addresses())
    chosen: dict[str, str] = {}
    # NCCL ignores a value of one character.
    for pattern in [named] if len(named) > 1 else _DEFAULT_PATTERNS:
        for name, address in candidates:
            if _matches(name, pattern):
                chosen.setdefault(name, address)
        if chosen:
            break
    # NCCL bootstraps on the first interface. Without InfiniBand, data may use any of them.
    used = list(chosen.items())[: 1 if _takes_card() else _MOST_INTERFACES]
    return [
        Endpoint(host, name, address, routed, variable=INTERFACE_VARIABLE)
        for name, address in used or [(named, "")]
    ]


def _addresses() -> Iterator[tuple[str, str]]:
    """Yield the interfaces and addresses that NCCL considers, in its order."""
    version = tuple(map(int, accelerator.nccl_version().split(".")[:2]))
    skipped = network.idle_interfaces() if version >= _SKIPS_IDLE_SINCE else set()
    families = {"AF_INET": [False], "AF_INET6": [True]}
    for is_ipv6 in families.get(_setting("NCCL_SOCKET_FAMILY"), [False, True]):
        for name, addresses in network.interface_addresses().items():
            for address in addresses:
                if (":" in address) == is_ipv6 and address != "::1" and name not in skipped:
                    yield name, address


def _matches(name: str, pattern: str) -> bool:
    """Return whether an interface name matches a pattern in NCCL_SOCKET_IFNAME syntax.

    A pattern lists prefixes, or exact names after `=`. A leading `^` negates it.
    """
    if pattern.startswith("^"):
        return not _matches(name, pattern[1:])
    words = tuple(word.partition(":")[0] for word in pattern.removeprefix("=").split(",") if word)
    return name in words if pattern.startswith("=") else name.startswith(words)


def _setting(name: str) -> str:
    """Read an NCCL setting from the environment, or else from NCCL's configuration files."""
    if name in os.environ:
        return os.environ[name]
    for file in (os.environ.get("NCCL_CONF_FILE") or "~/.nccl.conf", "/etc/nccl.conf"):
        # Without a home directory, `expanduser` raises a RuntimeError.
        with suppress(OSError, RuntimeError):
            for line in Path(file).expanduser().read_text(errors="replace").splitlines():
                if line.startswith(f"{name}="):
                    return line.partition("=")[2]
    return ""


def _working_interface(comm: Communicator) -> str:
    """Return the network interface that reaches the other workers, or "" if it is unknown."""
    # Under MPI, our launcher has tested the network and stored the result in GLOO_SOCKET_IFNAME.
    if comm.uses_gloo or os.environ.get(interfaces.INTERFACE_VARIABLE):
        return interfaces.interface_of_gloo()
    others = [peer.host for peer in comm.peers if peer.host != comm.peers[comm.rank].host]
    route = network.route_to(others[0] if others else "localhost")
    return network.interface_of(route[0]) if route else ""
