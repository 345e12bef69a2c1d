"""Replace a hard-coded local master address in the script with the run's real master address.

A single-machine script may set MASTER_ADDR to localhost, or pass a local `init_method`. We replace
the address only if the worker itself joins with its own rank and the run's world size. Child
processes and groups of other sizes keep their address (see `isolated_hosts.py`).
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlparse

from arignote.base.env_vars import MASTER_VARIABLE
from arignote.base.internals.ddp import patches_of_process_group
from arignote.base.network import interface_addresses, interface_of, route_to
from arignote.comm.gate.client import FIRST_HOST


def prepare() -> None:
    """Select gloo's network interface, and patch `init_process_group` to fix the address."""
    _lead_gloo_to_master()
    for patch in patches_of_process_group(_init_process_group):
        patch.hold()


def _lead_gloo_to_master() -> None:
    """Default GLOO_SOCKET_IFNAME to the network interface that reaches the master.

    Otherwise gloo uses the address of this host's name, which may be on another network.
    """
    launched = os.environ.get(MASTER_VARIABLE, "").split()
    if len(launched) != 4 or (route := route_to(launched[2].strip("[]"))) is None:
        return
    source, name = ip_address(route[0]), interface_of(route[0])
    # gloo uses an interface's first address, preferring IPv4.
    is_taken = name and (source.version == 4 or interface_addresses()[name][0] == route[0])
    if is_taken and not source.is_loopback:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", name)


def _init_process_group(original: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
    from arignote.comm.rendezvous import with_place_from_url

    given = with_place_from_url(inspect.signature(original).bind(*arguments, **options).arguments)
    if (master := master_instead(given)) is None:
        original(*arguments, **options)
        return
    # Later readers, such as the process of `async_save`, must find the first host too.
    os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"] = master
    original(**given | {"init_method": "env://"})


def master_instead(given: dict[str, Any]) -> tuple[str, str] | None:
    """Return the master address and port to use instead of the script's, or None to keep them."""
    launched = os.environ.get(MASTER_VARIABLE, "").split()
    is_worker = os.environ.get("ARIGNOTE_STARTED") == str(os.getpid())
    url = urlparse(given.get("init_method") or "env://")
    has_address = url.scheme in ("env", "tcp") and given.get("store") is None
    if not (is_worker and has_address and len(launched) == 4):
        return None
    *place, address, port = launched
    if [_number(given, "rank"), _number(given, "world_size")] != place or place[1] == "1":
        return None
    asked = os.environ.get("MASTER_ADDR", ""), os.environ.get("MASTER_PORT", "")
    if url.scheme == "tcp":
        asked = url.hostname or "", url.netloc.rpartition(":")[2]
    if asked == (address, port) or not (asked[0] == address or _is_this_host(asked[0])):
        return None
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        return address, port  # torchrun has the only store, since worker 0 opens none.
    # Worker 0 opens its store on the script's port, so only other hosts need a new address.
    is_first = address != str(FIRST_HOST) and _is_this_host(address)
    return None if is_first or asked[0] == address else (address, asked[1])


def _number(given: dict[str, Any], name: str) -> str:
    number = given.get(name, -1)
    return os.environ.get(name.upper(), "") if number in (-1, None) else str(number)


def _is_this_host(name: str) -> bool:
    route = route_to(name.strip("[]")) if name else None
    return route is not None and (route[0] == route[1] or ip_address(route[1]).is_loopback)
