"""The patches that let a launcher within a worker's command start its program as that worker."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

from arignote.base.internals.patches import Patch

LAUNCHER_MODULE = "torch.distributed.launcher.api"
"""torchrun, `accelerate launch` and `tune run` all end in the `launch_agent` of this module."""
GROUPS_MODULE = "torch.distributed.distributed_c10d"


def patch_of_launcher(start: Callable[[Any, Any, list[Any]], dict[int, Any]]) -> Patch:
    """Return the patch by which `start(config, entrypoint, arguments)` replaces torchrun's agent.

    If `start` returns no results, the agent runs after all.
    """

    def wrap(original: Callable[..., dict[int, Any]]) -> Callable[..., dict[int, Any]]:
        @functools.wraps(original)
        def launch_agent(config: Any, entrypoint: Any, args: Any, *more: Any, **named: Any) -> Any:
            results = start(config, entrypoint, args)
            return results or original(config, entrypoint, args, *more, **named)

        return launch_agent

    return Patch(lambda: sys.modules[LAUNCHER_MODULE], "launch_agent", wrap)


def patch_of_default_group(created: Callable[[int], None]) -> Patch:
    """Return the patch that calls `created` with the size of each new default process group.

    A patch of `init_process_group` would miss the libraries that have imported it by name.
    """

    def wrap(original: Callable[[Any], None]) -> Callable[[Any], None]:
        def update(pg: Any) -> None:
            original(pg)
            if hasattr(pg, "size"):
                created(pg.size())

        return update

    return Patch(lambda: sys.modules[GROUPS_MODULE], "_update_default_pg", wrap)


def patch_of_group_keys(prefix: str) -> Patch:
    """Return the patch that gives a prefix to the keys of the store that a default group opens."""

    def wrap(original: Callable[..., Iterator[Any]]) -> Callable[..., Iterator[Any]]:
        def rendezvous(*arguments: Any, **options: Any) -> Iterator[Any]:
            for store, rank, size in original(*arguments, **options):
                yield sys.modules[GROUPS_MODULE].PrefixStore(prefix, store), rank, size

        return rendezvous

    return Patch(lambda: sys.modules[GROUPS_MODULE], "rendezvous", wrap)


def patch_of_wait(process_class: Callable[[], Any], ended: Callable[[int, int], None]) -> Patch:
    """Return the patch by which `wait` of subprocess or psutil calls `ended(pid, exit code)`."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def wait(self: Any, *arguments: Any, **options: Any) -> Any:
            if (code := original(self, *arguments, **options)) is not None:
                ended(self.pid, int(code))
            return code

        return wait

    return Patch(process_class, "wait", wrap)
