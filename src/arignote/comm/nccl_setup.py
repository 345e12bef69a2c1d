"""Find what would keep NCCL from connecting the workers, without starting it.

NCCL chooses its interfaces by their names, whatever the routes are. We follow `ncclFindInterfaces`
in its src/misc/socket.cc, except for the hint that it takes from NCCL_COMM_ID.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from arignote.base import accelerator, network
from arignote.comm import agreement, interfaces, ports, waiting
from arignote.comm.base import Communicator
from arignote.comm.interfaces import Endpoint

INTERFACE_VARIABLE = "NCCL_SOCKET_IFNAME"
_DEFAULT_PATTERNS = ("ib", "^docker,lo,virbr", "docker", "lo", "virbr")
_MOST_INTERFACES = 16
"""NCCL's MAX_IFS."""
_SKIPS_IDLE_SINCE = (2, 28)
"""Older versions also take interfaces that are not running (NVIDIA/nccl#1798)."""
_INFINIBAND = Path("/dev/infiniband")


@dataclass
class Setup:
    """What the workers have found together. It is the same on all of them."""

    versions: list[str]
    endpoints: list[Endpoint]
    """Where each worker's NCCL listens first."""
    problems: list[str] = field(default_factory=list)
    better_interfaces: dict[str, str] = field(default_factory=dict)
    """What to set NCCL_SOCKET_IFNAME to, for the hosts on which NCCL's choice does not work."""
    unreachable: set[Endpoint] = field(default_factory=set)


def examine(comm: Communicator, what: str) -> Setup:
    """Compare NCCL's versions, and try its interfaces; collective, and all must have NCCL."""
    host = comm.peers[comm.rank].host
    own = own_endpoints(host, _working_interface(comm))
    note = {"name": host, "NCCL": accelerator.nccl_version(), "endpoint": asdict(own[0])}
    notes = comm.allgather_object(note, what)
    found = Setup([one["NCCL"] for one in notes], [Endpoint(**one["endpoint"]) for one in notes])
    found.problems += agreement.different_nccl(notes)
    failures = {
        one: f"NCCL finds no interface {one.interface} with an address on {one.host}: {one.remedy}"
        for one in found.endpoints
        if not one.address
    }
    if not failures and comm.host_count > 1:
        lines = ports.unreachable(own, comm.rank, lambda _, item: comm.allgather_object(item, what))
        found.unreachable = set(lines)
        for one, line in lines.items():
            # One remedy serves all interfaces of a host.
            if all(one.host != other.host for other in failures):
                verb = "uses" if one in found.endpoints else "may also use"
                failures[one] = f"NCCL {verb} {one.interface} on {one.host}, but {line}"
    found.problems += failures.values()
    found.better_interfaces = {one.host: one.routed for one in failures if one.is_off_route}
    return found


def choose_interface(comm: Communicator, what: str, *, uses_nccl: bool) -> None:
    """Give NCCL the routed interface where its own choice does not work; collective.

    NCCL reads the variable only once, so this must come before its first communicator.
    """
    if comm.host_count == 1:
        return
    host = comm.peers[comm.rank].host
    may_change = None
    if uses_nccl and accelerator.nccl_version():
        own = own_endpoints(host, _working_interface(comm))
        may_change = not _setting(INTERFACE_VARIABLE) and any(one.is_off_route for one in own)
    answers = comm.allgather_object(may_change, what)
    if None in answers or not any(answers):
        return
    setup = examine(comm, what)
    if may_change and host in setup.better_interfaces:
        # One of NCCL's own that works may be faster than the routed interface.
        names = [one.interface for one in own if one not in setup.unreachable]
        better = ",".join(names or [setup.better_interfaces[host]])
        if any(_matches(one.interface, better) for one in setup.unreachable.intersection(own)):
            better = f"={better}"  # eth1 would also mean eth10.
        os.environ[INTERFACE_VARIABLE] = better
        if comm.local_rank == 0:
            waiting.say(
                f"{host} gets {INTERFACE_VARIABLE}={better}, because the other hosts cannot reach "
                "an interface that NCCL would choose"
            )


def own_endpoints(host: str, routed: str) -> list[Endpoint]:
    """Return where NCCL may listen on this host; if nowhere, one endpoint without an address."""
    named = _setting(INTERFACE_VARIABLE)
    candidates = list(_addresses())
    chosen: dict[str, str] = {}
    # NCCL ignores a value of one character.
    for pattern in [named] if len(named) > 1 else _DEFAULT_PATTERNS:
        for name, address in candidates:
            if _matches(name, pattern):
                chosen.setdefault(name, address)
        if chosen:
            break
    # The workers meet on the first interface. Without InfiniBand, tensors may take any of them.
    has_infiniband = _INFINIBAND.exists() and _setting("NCCL_IB_DISABLE") != "1"
    used = list(chosen.items())[: 1 if has_infiniband else _MOST_INTERFACES]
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
    """A pattern lists prefixes, or whole names after `=`. A `^` before it means all others."""
    if pattern.startswith("^"):
        return not _matches(name, pattern[1:])
    words = tuple(word.partition(":")[0] for word in pattern.removeprefix("=").split(",") if word)
    return name in words if pattern.startswith("=") else name.startswith(words)


def _setting(name: str) -> str:
    """Return a variable of NCCL, which may also be in one of its two files."""
    if name in os.environ:
        return os.environ[name]
    for file in (os.environ.get("NCCL_CONF_FILE") or "~/.nccl.conf", "/etc/nccl.conf"):
        # Without a home folder, `expanduser` raises a RuntimeError.
        with suppress(OSError, RuntimeError):
            for line in Path(file).expanduser().read_text(errors="replace").splitlines():
                if line.startswith(f"{name}="):
                    return line.partition("=")[2]
    return ""


def _working_interface(comm: Communicator) -> str:
    """Return an interface that leads to the other workers; empty if none is known."""
    if comm.uses_gloo:
        return interfaces.interface_of_gloo()
    others = [peer.host for peer in comm.peers if peer.host != comm.peers[comm.rank].host]
    route = network.route_to(others[0] if others else "localhost")
    return network.interface_of(route[0]) if route else ""
