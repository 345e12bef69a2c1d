"""Patches of the rendezvous and process group creation in torchrun and `init_process_group`."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from traceback import walk_stack
from typing import Any, NamedTuple

from arignote.base.internals.patches import Patch
from arignote.base.lazy import LazyModule, torch

_dist: Any = LazyModule("torch.distributed")
_RENDEZVOUS = "torch.distributed.elastic.rendezvous"
_ELASTIC = f"{_RENDEZVOUS}.dynamic_rendezvous"
_STORE_ARGUMENTS = (
    *("host_name", "port", "world_size", "is_master", "timeout"),
    *("wait_for_workers", "multi_tenant", "master_listen_fd", "use_libuv"),
)


class Launcher(NamedTuple):
    """The rendezvous settings of the torchrun process that is opening a TCPStore."""

    is_elastic: bool
    most_hosts: int
    may_connect: bool = False
    """Whether torchrun connects as a client if it cannot listen on the port."""


def patch_of_store(around: Callable[[Callable[..., None], Any, dict[str, Any]], None]) -> Patch:
    """Return a patch that routes `TCPStore.__init__` through `around(original, store, kwargs)`."""

    def construct(original: Callable[..., None], store: Any, *values: Any, **named: Any) -> None:
        around(original, store, dict(zip(_STORE_ARGUMENTS, values, strict=False)) | named)

    return Patch(lambda: _dist.TCPStore, "__init__", functools.partial(_wrap, construct))


def patches_of_meshes() -> list[Patch]:
    """Return patches that make DeviceMesh call the patched `init_process_group`.

    DeviceMesh imports `init_process_group` by name, so it would keep calling the original.
    """

    def call(_: Any, *arguments: Any, **options: Any) -> None:
        _dist.init_process_group(*arguments, **options)

    return patch_if_there(_dist.device_mesh, "init_process_group", call)


def patches_of_default_device(choose: Callable[[], Any]) -> list[Patch]:
    """Return patches that let `choose()` override the device of the default process group."""

    def device_of(original: Callable[..., Any], group: Any = None) -> Any:
        is_default = _dist.is_initialized() and group in (None, _dist.group.WORLD)
        return (is_default and choose()) or original(group)

    return patch_if_there(_dist.distributed_c10d, "_get_pg_default_device", device_of)


def patches_of_default_timeout(least: Callable[[], timedelta]) -> list[Patch]:
    """Return patches that raise the default timeout of process groups to at least `least()`."""

    def timeout_of(original: Callable[..., timedelta], *backend: Any) -> timedelta:
        return max(original(*backend), least())

    def create(original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        # Torch overwrites the timeout in NCCL's options, and warns if that changes it.
        of_nccl: Any = options.get("backend_options")
        default = _dist.constants.default_pg_nccl_timeout
        if default and options.get("timeout") and getattr(of_nccl, "_timeout", None) == default:
            of_nccl._timeout = options["timeout"]
        return original(*arguments, **options)

    return [
        *patch_if_there(_dist.distributed_c10d, "_get_default_timeout", timeout_of),
        *patch_if_there(_dist.distributed_c10d, "_new_process_group_helper", create),
    ]


def patches_of_backend_name(rename: Callable[[Any, str], str]) -> list[Patch]:
    """Return patches that make `get_backend` return `rename(group, name)` to the script.

    Torch and Arignote still get the true name, from which they choose how to use the group.
    """
    is_compiling = torch.compiler.is_compiling

    @functools.cache
    def wrap(original: Callable[[Any], str]) -> Callable[[Any], str]:
        @functools.wraps(original)
        def get_backend(group: Any = None) -> str:
            name = original(group)
            if name != "arignote" or is_compiling():
                return name
            caller = sys._getframe(1).f_globals
            package = str(caller.get("__package__") or caller.get("__name__")).partition(".")[0]
            return name if package in ("torch", "arignote") else rename(group, name)

        return get_backend

    owners = (lambda: torch.distributed, lambda: torch.distributed.distributed_c10d)
    return [Patch(owner, "get_backend", wrap) for owner in owners]


class Split(NamedTuple):
    """The arguments of a `split_group` call, and the conventions of this version of torch."""

    given: dict[str, Any]
    sorts_ranks: bool
    for_others: Any
    """What `split_group` returns on a rank that is in none of the new groups."""


def patches_of_split(around: Callable[[Callable[[], Any], Split], Any]) -> list[Patch]:
    """Return patches that route `split_group` through `around(original, split)`."""

    def split_group(original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        given = inspect.signature(original).bind(*arguments, **options).arguments
        names = inspect.unwrap(original).__code__.co_names
        for_others = _dist.GroupMember.NON_GROUP_MEMBER if "NON_GROUP_MEMBER" in names else None
        split = Split(given, "sorted" in names, for_others)
        return around(functools.partial(original, *arguments, **options), split)

    modules = torch.distributed, _dist.distributed_c10d
    return [one for module in modules for one in patch_if_there(module, "split_group", split_group)]


def new_named_group(name: str, ranks: list[int], **options: Any) -> Any:
    """Create a process group with `ranks` in the given order. Only its members call this.

    Torch derives a name from the number of groups that a worker has, so members may disagree on it.
    """
    c10d = _dist.distributed_c10d
    if ranks != sorted(ranks):
        options["sort_ranks"] = False
    naming = Patch(lambda: c10d, "_process_group_name", lambda _: lambda *_, **__: name).hold()
    try:
        return c10d._new_group_with_tag(ranks, use_local_synchronization=True, **options)
    finally:
        naming.remove()


def patch_if_there(module: Any, name: str, around: Callable[..., Any]) -> list[Patch]:
    """Return a patch that calls `around(original, ...)`, or none if this torch has no `name`."""
    if name not in vars(module):
        return []
    return [Patch(lambda: module, name, functools.partial(_wrap, around))]


def store_takes_listener() -> bool:
    """Return whether TCPStore accepts an existing listening socket (`master_listen_fd`)."""
    return "master_listen_fd" in f"{_dist.TCPStore.__init__.__doc__} {_dist.TCPStore.__doc__}"


def calling_launcher() -> Launcher | None:
    """Return torchrun's rendezvous settings if called from its rendezvous, and None otherwise.

    `import torch` runs our code before torchrun's modules exist, so we cannot patch them.
    """
    with suppress(KeyError, AttributeError):
        for frame, _ in walk_stack(sys._getframe()):
            module = frame.f_globals.get("__name__")
            if module == f"{_RENDEZVOUS}.static_tcp_rendezvous":
                return Launcher(False, frame.f_locals["self"].world_size)
            if module == f"{_RENDEZVOUS}.c10d_rendezvous_backend" and _has_rounds():
                settings = frame.f_locals["params"]
                return Launcher(True, settings.max_nodes, settings.get("is_host") is None)
    return None


def _has_rounds() -> bool:
    return "next_rendezvous" in getattr(_elastic_handler(), "__dict__", {})


def patch_of_elastic_rendezvous(around: Callable[..., Any]) -> Patch:
    """Return a patch that routes each elastic rendezvous round through `around(original, ...)`."""
    return Patch(_elastic_handler, "next_rendezvous", functools.partial(_wrap, around))


def _elastic_handler() -> Any:
    return getattr(sys.modules.get(_ELASTIC), "DynamicRendezvousHandler", None)


def _wrap(around: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def method(*arguments: Any, **options: Any) -> Any:
        return around(original, *arguments, **options)

    return method
