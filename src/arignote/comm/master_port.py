"""Patch PyTorch's TCPStore so that it shares the master port with Arignote's relay (`relay/`).

The relay cannot take over the port later, so it starts before we know whether it is needed. If a
rule is set, torchrun loads this module when it imports torch, so this code can run before any
worker exists. The patch also prints what the store is waiting for if startup is slow.
"""

from __future__ import annotations

import functools
import json
import os
import platform
import socket
import sys
import time
import uuid
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from arignote.base.env_vars import CONNECT_VARIABLE
from arignote.base.errors import UserError
from arignote.base.internals import rendezvous as internals
from arignote.base.internals.patches import Patch
from arignote.base.lazy import LazyModule
from arignote.comm import waiting
from arignote.comm.connect_mode import AUTO, DIRECT, GATE, TUNNEL, mode, tunnel_recipe, way_to
from arignote.comm.relay import greeting, server
from arignote.comm.relay.child import Child

dist: Any = LazyModule("torch.distributed")
_LOOPBACK = "127.0.0.1"
_RELAY_KEY = "arignote/relay"
"""A store behind a relay holds one of the next two constants under this key."""
_ON_ALL_ADDRESSES = 1
_ON_LOOPBACK = 2
_STORE_VARIABLE = "ARIGNOTE_STORE"
"""The environment variable in which torchrun passes the store's address to its workers."""
_STORE_TIMEOUT = timedelta(minutes=5)
"""This is torch's default."""
_STATIC_RENDEZVOUS = "torch.distributed.elastic.rendezvous.static_tcp_rendezvous"
_PROBE_SECONDS = 5.0
_RETRY_SECONDS = 1.0
"""Retry slowly, because ssh prints a message for every failed attempt."""


@dataclass(frozen=True)
class RelayAddress:
    """The host and port at which this process can connect to the relay on the master port."""

    host: str
    port: int
    is_on_loopback: bool
    """Whether the relay listens only on the loopback interface."""


@dataclass(frozen=True)
class _OwnRelay:
    """The ports of a relay that this process started. The relay exits once its stores are freed."""

    port: int
    store_port: int


_own_relays: weakref.WeakKeyDictionary[Any, _OwnRelay] = weakref.WeakKeyDictionary()
"""Maps each store that this process hosts behind a relay to that relay."""
_stores_of_run: list[Any] = []
"""Keeps the Python store objects alive, since process groups reference only the C++ objects."""
_used_ports: set[int] = set()
"""Ports that were already in use. Elastic torchrun then connects to whatever owns the port."""
_may_span_hosts: ContextVar[bool | None] = ContextVar("may_span_hosts", default=None)
_elastic_store: weakref.ref[Any] | None = None


@contextmanager
def for_run(*, may_span_hosts: bool) -> Iterator[None]:
    """Treat any TCPStore that is created inside this context as the run's rendezvous store."""
    patch = store_patch.hold()
    token = _may_span_hosts.set(may_span_hosts)
    try:
        yield
    finally:
        _may_span_hosts.reset(token)
        patch.remove()


def store_of_launcher(rank: int, asked_port: str, timeout: timedelta) -> Any:
    """Connect to the store that torchrun passed in ARIGNOTE_STORE, or return None."""
    if not (text := os.environ.pop(_STORE_VARIABLE, "")):
        return None
    host, port, prefix = json.loads(text)
    if not prefix:
        # Only the first host gets this address. The other hosts use the address from the script.
        return dist.TCPStore(host, port, timeout=timeout) if asked_port == str(port) else None
    if rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        # The script may rely on the server that `init_process_group` would have opened.
        with suppress(RuntimeError, ValueError), for_run(may_span_hosts=False):
            own = dist.TCPStore(_LOOPBACK, int(asked_port), is_master=True, multi_tenant=True)
            _stores_of_run.append(own)
    return dist.PrefixStore(prefix, dist.TCPStore(host, port, timeout=timeout))


def find_relay(store: Any) -> RelayAddress | None:
    """Return the address of the relay in front of `store`, or None if there is no relay."""
    store = _without_prefixes(store)
    if not isinstance(store, dist.TCPStore) or not (kind := store.add(_RELAY_KEY, 0)):
        return None
    port = _own_relays[store].port if store in _own_relays else store.port
    return RelayAddress(store.host, port, kind == _ON_LOOPBACK)


def master_of(store: Any) -> str:
    """Return the host of a TCPStore, or MASTER_ADDR for other kinds of store."""
    store = _without_prefixes(store)
    if isinstance(store, dist.TCPStore):
        return str(store.host)
    return os.environ.get("MASTER_ADDR", "")


def _without_prefixes(store: Any) -> Any:
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return store


def wait_for_port(host: str, port: int, seconds: float) -> str:
    """Wait for a port to accept connections. Return "" on success, or the error after `seconds`."""
    deadline = time.monotonic() + seconds
    while (cause := _probe(host, port)) and time.monotonic() < deadline:
        time.sleep(_RETRY_SECONDS)
    return cause


def _probe(host: str, port: int) -> str:
    try:
        socket.create_connection((host, port), _PROBE_SECONDS).close()
    except (OSError, UnicodeError) as error:
        return getattr(error, "strerror", None) or str(error)
    if mode() == DIRECT:
        return ""
    try:
        greeting.dial((host, port), greeting.Greeting(), _PROBE_SECONDS).close()
    except ConnectionError:
        # ssh and Docker accept a connection before they know whether the target is listening.
        return "the port is forwarded, but nothing is listening at the other end"
    except OSError:
        pass  # A store without a relay does not answer.
    return ""


def check_address(host: str, port: int) -> None:
    """Raise a UserError if `tunnel` mode is selected but the master address is not loopback."""
    if mode() == TUNNEL and host not in ("localhost", _LOOPBACK, "::1"):
        raise UserError(
            f"with {CONNECT_VARIABLE}={TUNNEL}, Arignote listens only on the loopback interface, "
            f"but the master address is {host}. To set up the tunnel, {tunnel_recipe(host, port)}."
        )


@contextmanager
def naming_used_port(port: int | str) -> Iterator[None]:
    """Turn PyTorch's "address already in use" error into a UserError that names the port."""
    try:
        yield
    except dist.DistNetworkError as error:
        if not _is_in_use(error):
            raise

        class UsedPortError(UserError, dist.DistNetworkError):  # type: ignore[misc]
            """A port-in-use error that scripts can still catch as PyTorch's DistNetworkError."""

        raise UsedPortError(
            f"the master port {port} is already in use on {platform.node()} (EADDRINUSE). "
            f"{_advice_for_used_port(port)}"
        ) from None


def _is_in_use(error: Exception) -> bool:
    return "already in use" in str(error)


def _advice_for_used_port(port: int | str) -> str:
    return (
        "Stop the process that is using it, such as an earlier run (find it with `ss -ltnp sport = "
        f"{port}`), or set --master-port or MASTER_PORT to another port on all hosts."
    )


def _construct(original: Callable[..., None], store: Any, given: dict[str, Any]) -> None:
    """Run in place of `TCPStore.__init__`, to put the rendezvous store behind the relay."""
    global _elastic_store
    launcher = internals.calling_launcher()
    if launcher is None:
        _open(original, store, given, _may_span_hosts.get())
        if _may_span_hosts.get() and store in _own_relays:
            _stores_of_run.append(store)
        return
    os.environ.pop(_STORE_VARIABLE, None)
    try:
        with nullcontext() if launcher.may_connect else naming_used_port(given.get("port", 0)):
            _open(original, store, given, launcher.most_hosts > 1)
    except UserError as error:
        # torchrun would print a traceback.
        waiting.say(f"error: {error}")
        raise SystemExit(error.exit_code) from None
    if launcher.is_elastic:
        _elastic_store = weakref.ref(store)
        _round_patch.hold()
    elif store in _own_relays:
        # Behind NAT, the first host may be unable to reach its own public address.
        os.environ[_STORE_VARIABLE] = json.dumps([_LOOPBACK, given["port"], ""])
    elif not given.get("is_master"):
        _restart_patch.hold()


def _open(
    original: Callable[..., None], store: Any, given: dict[str, Any], may_span_hosts: bool | None
) -> None:
    """Initialize a TCPStore. `may_span_hosts` is None unless it is the run's rendezvous store."""
    host = given.get("host_name", "")
    port = given.get("port", 0)
    if may_span_hosts is not None:
        check_address(host, port)
    if given.get("is_master"):
        try:
            with waiting.notice(waiting.waiting_for_clients(port)):
                _serve(original, store, given, wants_relay=bool(may_span_hosts and port))
        except dist.DistNetworkError as error:
            if _is_in_use(error):
                _used_ports.add(port)
            raise
        return
    line = waiting.waiting_for_master(host, port)
    if port in _used_ports:
        # The other program may be the tunnel that leads to the first host.
        line += (
            f" If this is the first host, the port is already in use. {_advice_for_used_port(port)}"
        )
    with waiting.notice(line):
        # torch would print a C++ traceback for each connection that the tunnel closes.
        seconds = given.get("timeout", _STORE_TIMEOUT).total_seconds()
        if may_span_hosts and mode() == TUNNEL and (cause := wait_for_port(host, port, seconds)):
            raise UserError(
                f"the first host did not respond at {host}, port {port}, within {seconds:g} s "
                f"({cause}). Start the tunnel, and start the run on the first host."
            )
        original(store, **given)


def _serve(
    original: Callable[..., None], store: Any, given: dict[str, Any], *, wants_relay: bool
) -> None:
    port = given.get("port", 0)
    relay = next((one for one in _own_relays.values() if one.port == port), None)
    if relay is not None:
        # Stores in one process may share a server, as they do in PyTorch's RPC.
        original(store, **given | {"host_name": _LOOPBACK, "port": relay.store_port})
        _own_relays[store] = relay
    elif wants_relay and mode() not in (DIRECT, GATE) and (started := _start_relay(port)):
        relay, listener = started
        original(store, **given | _served_by(listener))
        _own_relays[store] = relay
        store.set(_RELAY_KEY, str(_ON_LOOPBACK if mode() == TUNNEL else _ON_ALL_ADDRESSES))
    elif mode() == TUNNEL and given.get("master_listen_fd") is None:
        # If the port is in use, torch shares this process's server or fails.
        with suppress(dist.DistNetworkError):
            given = given | _served_by(_listen(_LOOPBACK, port))
        original(store, **given | {"host_name": _LOOPBACK})
    else:
        original(store, **given)


def _start_relay(port: int) -> tuple[_OwnRelay, socket.socket] | None:
    """Start the relay, and return it with a listening socket for the store behind it.

    Return None if PyTorch does not support this, or if the relay fails to start in `auto` mode.
    """
    if not internals.store_takes_listener():
        return None
    try:
        with ExitStack() as stack:
            listeners = [stack.enter_context(one) for one in _listeners_of_relay(port)]
            child = Child(server.__name__)
            inner = _listen(_LOOPBACK, 0)
            relay = _OwnRelay(port, inner.getsockname()[1])
            child.give(str(relay.store_port), listeners)
    except OSError, dist.DistNetworkError:
        if mode() == AUTO:
            return None
        raise
    weakref.finalize(relay, child.dismiss).atexit = False
    return relay, inner


def _listeners_of_relay(port: int) -> Iterator[socket.socket]:
    if mode() == TUNNEL:
        yield _listen(_LOOPBACK, port)
        try:
            yield _listen("::1", port)
        except dist.DistNetworkError as error:
            # IPv6 may be unavailable. But if another program has the port, ssh would connect to it.
            if _is_in_use(error):
                raise
    else:
        yield _listen("::" if socket.has_dualstack_ipv6() else "0.0.0.0", port)


def _listen(address: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        return socket.create_server(
            (address, port), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=address == "::"
        )
    except OSError as error:
        # Raise PyTorch's error type, so that elastic torchrun connects to the port instead.
        raise dist.DistNetworkError(f"cannot listen on port {port}: {error.strerror}") from None


def _served_by(listener: socket.socket) -> dict[str, Any]:
    port = listener.getsockname()[1]
    return {"host_name": _LOOPBACK, "port": port, "master_listen_fd": listener.detach()}


def _next_round(original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Run a round of torchrun's elastic rendezvous, and point the workers to the relay.

    Otherwise, torchrun would give the workers a store on a random port.
    """
    with waiting.notice(waiting.WAITING_FOR_ROUND):
        this_round = original(*arguments, **options)
    store = _elastic_store and _elastic_store()
    # On a single host, `tunnel` mode has no relay. The workers still need the store's address,
    # because the host name would not resolve to loopback.
    if place := find_relay(store) or (mode() == TUNNEL and store):
        # Other rounds and other jobs may use the same store.
        prefix = this_round.store.compare_set("arignote/round", "", uuid.uuid4().hex).decode()
        os.environ[_STORE_VARIABLE] = json.dumps([place.host, place.port, prefix])
    return this_round


def _checking_store(original: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap torchrun's static rendezvous to exit with a clear error if the store is disconnected.

    Static torchrun reuses its store connection across restarts, and never reconnects.
    """

    @functools.wraps(original)
    def next_rendezvous(handler: Any) -> Any:
        if not _is_connected_to(handler.master_port):
            # torch would print a C++ traceback at the store's next use.
            waiting.say(
                f"error: {way_to(handler.master_addr, handler.master_port)} was lost, or torchrun "
                "has exited on the first host. Restarting only the workers will not help. Check "
                "the connection and the first host, and then start torchrun again on all hosts."
            )
            raise SystemExit(1)
        return original(handler)

    return next_rendezvous


def _is_connected_to(port: int) -> bool:
    """Return False if this process is known to have no live connection to that port."""
    import psutil

    with suppress(psutil.Error, OSError):
        own = [one for one in psutil.net_connections("tcp") if one.pid == os.getpid()]
        return any(one.status == "ESTABLISHED" and one.raddr[1:] == (port,) for one in own)
    return True


_restart_patch = Patch(
    lambda: sys.modules[_STATIC_RENDEZVOUS].StaticTCPRendezvous, "next_rendezvous", _checking_store
)
store_patch = internals.patch_of_store(_construct)
_round_patch = internals.patch_of_elastic_rendezvous(_next_round)
