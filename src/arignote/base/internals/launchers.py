"""Patches that make a nested launcher, such as `accelerate launch`, start a single worker.

This module also shortens the startup of Arignote's own torchrun process.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Any

from arignote.base.internals import registry
from arignote.base.internals.imports import after_import
from arignote.base.internals.patches import Patch, patch_of_excepthook

LAUNCHER_MODULE = "torch.distributed.launcher.api"
"""torchrun, `accelerate launch` and `tune run` all call `launch_agent` in this module."""
GROUPS_MODULE = "torch.distributed.distributed_c10d"
_ACCELERATE = "accelerate.utils.launch"
_CONFIG_OF_ACCELERATE = "accelerate.commands.config.config_args"
_PARSER_OF_TRL = "trl.scripts.utils"
_META_KERNELS = "torch._meta_registrations"


def import_torch_for_launcher() -> None:
    """Import torch, but defer its meta kernels, which take a quarter of the time.

    Use this only in a process that computes nothing. A placeholder stands for the kernels' module
    until one of its names is used. A lazy import would not do, because torch's decompositions
    cannot be imported before that module, and torchrun imports them when it logs an exception.
    """

    def load(name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if sys.modules.get(_META_KERNELS) is placeholder:
            del sys.modules[_META_KERNELS]
        return getattr(import_module(_META_KERNELS), name)

    placeholder = ModuleType(_META_KERNELS)
    vars(placeholder)["__getattr__"] = load
    sys.modules.setdefault(_META_KERNELS, placeholder)
    import_module("torch")


def patch_of_launcher(start: Callable[[Any, Any, list[Any]], dict[int, Any]]) -> Patch:
    """Return a patch that calls `start(config, entrypoint, arguments)` instead of torchrun's agent.

    If `start` returns no results, the agent runs after all.
    """

    def wrap(original: Callable[..., dict[int, Any]]) -> Callable[..., dict[int, Any]]:
        @functools.wraps(original)
        def launch_agent(config: Any, entrypoint: Any, args: Any, *more: Any, **named: Any) -> Any:
            results = start(config, entrypoint, args)
            return results or original(config, entrypoint, args, *more, **named)

        return launch_agent

    return Patch(lambda: sys.modules[LAUNCHER_MODULE], "launch_agent", wrap)


def prepare_launchers() -> None:
    """Patch the startup code of the Accelerate and TRL launchers once they are imported."""
    after_import(_ACCELERATE, _skip_port_check)
    after_import("accelerate.commands.launch", patch_of_excepthook(_without_replay).hold)
    after_import("trl.cli", lambda: after_import(_PARSER_OF_TRL, _parse_without_group))


def set_accelerate_config(choose: Callable[[str], str]) -> None:
    """Make `accelerate launch` use `choose(default_path)` as its default config file."""

    def patch() -> None:
        module: Any = sys.modules[_CONFIG_OF_ACCELERATE]
        if hasattr(module, "default_config_file"):
            registry.replace(module, "default_config_file", choose(module.default_config_file))

    after_import(_CONFIG_OF_ACCELERATE, patch)


def _without_replay(original: Callable[..., None], kind: type, error: Any, trace: Any) -> None:
    """Hide the traceback that `accelerate launch` prints when its child process fails.

    That traceback would bury the child's own error.
    """
    modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(trace)]
    is_of_child = isinstance(error, subprocess.CalledProcessError)
    if not (is_of_child and modules[-1:] == ["accelerate.commands.launch"]):
        original(kind, error, trace)


def _skip_port_check() -> None:
    """Disable the port-in-use check of `accelerate launch`, since the run itself uses the port."""
    registry.replace(sys.modules[_ACCELERATE], "is_port_in_use", lambda *_, **__: False)


def _parse_without_group() -> None:
    """Keep the `trl` command from creating a process group while it validates its arguments."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def parse(*arguments: Any, **options: Any) -> Any:
            names = os.environ.keys() & {"RANK", "LOCAL_RANK", "WORLD_SIZE"}
            hidden = {name: os.environ.pop(name) for name in names}
            try:
                return original(*arguments, **options)
            finally:
                os.environ.update(hidden)

        return parse

    with suppress(AttributeError, KeyError):
        Patch(lambda: sys.modules[_PARSER_OF_TRL].TrlParser, "parse_args_and_config", wrap).hold()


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
    """Return a patch that adds `prefix` to all store keys of the default process group."""

    def wrap(original: Callable[..., Iterator[Any]]) -> Callable[..., Iterator[Any]]:
        def rendezvous(*arguments: Any, **options: Any) -> Iterator[Any]:
            for store, rank, size in original(*arguments, **options):
                yield sys.modules[GROUPS_MODULE].PrefixStore(prefix, store), rank, size

        return rendezvous

    return Patch(lambda: sys.modules[GROUPS_MODULE], "rendezvous", wrap)


def patch_of_wait(process_class: Callable[[], Any], ended: Callable[[int, int], None]) -> Patch:
    """Return a patch that makes a process class's `wait` method call `ended(pid, exit_code)`."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def wait(self: Any, *arguments: Any, **options: Any) -> Any:
            if (code := original(self, *arguments, **options)) is not None:
                ended(self.pid, int(code))
            return code

        return wait

    return Patch(process_class, "wait", wrap)
