"""Patches that redirect the connections of gloo process groups through loopback ports.

Each worker publishes its listening address and port in the store, and reads the entries of its
peers. In each pair, the worker with the higher address connects. Importing this file imports torch.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import re
import socket
import struct
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch

from arignote.base.internals.assumptions import assumption
from arignote.base.internals.patches import Patch
from arignote.base.internals.rendezvous import patch_if_there

Place = tuple[str, int]
Redirect = Callable[[Place, Place], int]
"""Takes this worker's address and a peer's, and returns the port that gloo uses for the peer."""

ADDRESSES = "how gloo connects"
_dist: Any = torch.distributed
_SOCKADDR = re.compile(struct.pack("=H", socket.AF_INET) + rb"(..)(\x7f...)\0{8}", re.DOTALL)
_CHECK_SECONDS = 20.0
_stores: list[Any] = []
"""Keeps the Python stores alive, because a process group only references their C++ part."""


class _RedirectingStore(_dist.Store):  # type: ignore[misc]
    """A store wrapper that rewrites the ports of the loopback addresses that gloo reads."""

    def __init__(self, store: Any, redirect: Redirect) -> None:
        super().__init__()
        self._store = store
        self._redirect = functools.cache(redirect)
        self.own: Place | None = None

    def set(self, key: str, value: bytes) -> None:
        if found := _SOCKADDR.search(value):
            self.own = _place(found)
        self._store.set(key, value)

    def get(self, key: str) -> bytes:
        value: bytes = self._store.get(key)
        found = _SOCKADDR.search(value)
        if found is None or self.own is None:
            return value
        port = self._redirect(self.own, _place(found))
        return value[: found.start(1)] + port.to_bytes(2, "big") + value[found.end(1) :]

    def wait(self, *arguments: Any) -> None:
        self._store.wait(*arguments)

    def add(self, key: str, amount: int) -> int:
        return int(self._store.add(key, amount))

    def clone(self) -> _RedirectingStore:
        return self


def _place(found: re.Match[bytes]) -> Place:
    return socket.inet_ntoa(found[2]), int.from_bytes(found[1], "big")


def _on_loopback(address: str, redirect: Redirect, given: dict[str, Any]) -> tuple[Any, ...]:
    """Return the arguments for gloo's constructor, which takes either a timeout or options."""
    gloo = _dist.ProcessGroupGloo
    options = given.get("options") or given.get("timeout", _dist.default_pg_timeout)
    if isinstance(options, timedelta):
        timeout = options
        options = gloo._Options()
        options._timeout = timeout
    options._devices = [gloo.create_device(hostname=address, lazy_init=False)]
    store = _RedirectingStore(given["store"], redirect)
    _stores.append(store)
    return store, given["rank"], given["size"], options


def patch_of_gloo(
    address: str, redirect: Redirect, connected: Callable[[Place], None] = lambda _: None
) -> Patch:
    """Return a patch that binds new gloo groups to `address` and applies `redirect` to peers.

    Args:
        connected: called with the group's listening address, before the group is used.
    """

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        def construct(group: Any, *arguments: Any, **options: Any) -> None:
            given = dict(zip(("store", "rank", "size", "timeout"), arguments, strict=False))
            if isinstance(given.get("store"), _RedirectingStore):
                original(group, *arguments, **options)  # The check below has its own addresses.
                return
            store, *others = _on_loopback(address, redirect, given | options)
            original(group, store, *others)
            if store.own is not None:
                connected(store.own)
            # A connection to the forwarder succeeds before the peer has accepted it. If this worker
            # then closed the group, gloo would report a crash on the peer that is still connecting.
            group.barrier(_dist.BarrierOptions()).wait()

        return construct

    return Patch(lambda: _dist.ProcessGroupGloo, "__init__", wrap)


def patches_of_native_split(around: Callable[..., Any]) -> list[Patch]:
    """Return patches that route the C++ part of `split_group` through `around(original, ...)`."""
    return patch_if_there(_dist.ProcessGroup, "split_group", around)


def patches_of_rpc(around: Callable[..., Any]) -> list[Patch]:
    """Return patches that route `init_rpc` through `around(original, ...)`."""
    return patch_if_there(importlib.import_module("torch.distributed.rpc"), "init_rpc", around)


def patch_of_new_group(around: Callable[[Callable[..., Any], dict[str, Any]], Any]) -> Patch:
    """Return a patch that routes `new_group` through `around(original, arguments)`."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        def new_group(*arguments: Any, **options: Any) -> Any:
            given = inspect.signature(original).bind(*arguments, **options).arguments
            if given.get("ranks") is not None:
                given["ranks"] = list(given["ranks"])
            return around(original, given)

        return new_group

    # DeviceMesh imports `new_group` by name, so patch the helper that `new_group` calls.
    return Patch(lambda: _dist.distributed_c10d, "_new_group_with_tag", wrap)


@assumption(ADDRESSES)
def _the_higher_address_dials() -> bool:
    names = inspect.signature(_dist.distributed_c10d._new_group_with_tag).parameters.keys()
    store = _dist.HashStore()
    seen = set()
    groups = []

    def redirect(own: Place, peer: Place) -> int:
        seen.add((own[0], peer[0]))
        return peer[1] if peer <= own else 0

    def join(*arguments: Any) -> None:
        try:
            groups.append(_dist.ProcessGroupGloo(*arguments))
        except RuntimeError, TypeError:
            return

    # The addresses are deliberately in the opposite order of the ranks.
    addresses = "127.0.0.3", "127.0.0.2"
    threads = []
    for rank, address in enumerate(addresses):
        timeout = timedelta(seconds=_CHECK_SECONDS)
        given = {"store": store, "rank": rank, "size": 2, "timeout": timeout}
        arguments = _on_loopback(address, redirect, given)
        threads.append(threading.Thread(target=join, args=arguments, daemon=True))
        threads[-1].start()
    for thread in threads:
        thread.join(_CHECK_SECONDS)
    has_names = names >= {"ranks", "backend", "backend_options", "device_id"}
    return has_names and len(groups) == 2 and seen >= {addresses, addresses[::-1]}
