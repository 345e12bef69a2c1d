"""Network checks for `arignote doctor`: route lookup, missing interfaces and slow links."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from statistics import median

from arignote.base.errors import quantity
from arignote.base.network import route_to

Addresses = Mapping[str, Sequence[str]]
"""The IP addresses of each interface of a host."""

_INTERFACE_VARIABLES = (
    *("OMPI_MCA_btl_tcp_if_include", "OMPI_MCA_oob_tcp_if_include", "PRTE_MCA_prte_if_include"),
    *("HYDRA_IFACE", "I_MPI_HYDRA_IFACE", "FI_TCP_IFACE"),
    *("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"),
)
_LEAST_MBIT = 500
"""Half of gigabit Ethernet."""


def interface_to(host: str, addresses: Addresses) -> str | None:
    """Return the network interface that routes to `host`, or None if there is no known route."""
    route = route_to(host)
    if route is None:
        return None
    return next((name for name, its in addresses.items() if route[0] in its), None)


def missing_interfaces(
    hosts: Mapping[str, Addresses],
    arguments: Sequence[str],
    variables: Sequence[str] = _INTERFACE_VARIABLES,
) -> Iterator[str]:
    """Yield a message for each host that is missing the network interface a setting selects.

    Args:
        arguments: mpirun's arguments, where `--mca NAME VALUE` overrides an environment variable.
    """
    for variable in variables:
        setting, value = variable, os.environ.get(variable, "")
        if (name := variable.partition("_MCA_")[2]) and name in arguments[:-1]:
            setting, value = name, arguments[arguments.index(name) + 1]
        # NCCL's ^docker names the interfaces to avoid.
        if not value or value.startswith("^"):
            continue
        for host, addresses in hosts.items():
            if not any(_has(addresses, part.strip(), setting) for part in value.split(",")):
                yield (
                    f"{setting} selects the network interface {value}, which does not exist on "
                    f"{host}. Choose one of {', '.join(addresses)}, or remove the setting."
                )


def _has(addresses: Addresses, name: str, setting: str) -> bool:
    if "/" in name:
        with suppress(ValueError):
            network = ip_network(name, strict=False)
            return any(ip_address(one) in network for its in addresses.values() for one in its)
    if setting.startswith("NCCL") and not name.startswith("="):
        return any(interface.startswith(name) for interface in addresses)
    return name.removeprefix("=") in addresses


def slow_links(rates: Mapping[tuple[str, str], float]) -> Iterator[str]:
    """Yield warnings about slow hosts and links, given each link's bandwidth in Mbit/s.

    `rates` holds the bandwidth of each link's slower direction.
    """
    # Rate each host by its fastest link, since a slow peer also slows a healthy host's link.
    best: dict[str, float] = {}
    for pair, rate in rates.items():
        best |= {host: max(best.get(host, 0), rate) for host in pair}
    slow = set()
    if len(best) > 2:
        for host, rate in best.items():
            usual = median(other for name, other in best.items() if name != host)
            if rate < usual / 2:
                slow.add(host)
                yield (
                    f"{host} reaches at most {rate:.0f} Mbit/s, while the other hosts reach "
                    f"{usual:.0f} Mbit/s. Check its cable, switch port and network interface, and "
                    "look for competing traffic."
                )
    rest = {pair: rate for pair, rate in rates.items() if slow.isdisjoint(pair)}
    for (first, second), rate in rest.items():
        usual = min(best[first], best[second])
        if _LEAST_MBIT <= rate < usual / 2:
            yield (
                f"the link between {first} and {second} runs at {rate:.0f} Mbit/s, although both "
                f"hosts reach {usual:.0f} Mbit/s with other hosts. Check the switches between them."
            )
    if below := sorted((rate, pair) for pair, rate in rest.items() if rate < _LEAST_MBIT):
        rate, (first, second) = below[0]
        more = f" (also true of {quantity(len(below) - 1, 'other link')})" if below[1:] else ""
        yield (
            f"the link between {first} and {second} runs at {rate:.0f} Mbit/s, which is below "
            f"{_LEAST_MBIT} Mbit/s{more}. Use a faster network (select its interface with a "
            "variable such as OMPI_MCA_btl_tcp_if_include), or use a rule or codec that sends less "
            "data."
        )
