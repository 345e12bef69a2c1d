"""Uses of Python's import system, mainly to patch a package only once the script imports it."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


def after_import(name: str, then: Callable[[], object]) -> None:
    """Call `then` after the module `name` is imported, or immediately if it already has been."""
    spec = getattr(sys.modules.get(name), "__spec__", None)
    if name not in sys.modules:
        sys.meta_path.insert(0, _AfterImport(name, then))
    elif getattr(spec, "_initializing", False):
        # The module is still being imported (it imported torch, which loaded Arignote). If that
        # import fails, it may be retried.
        _after_running_import(spec, functools.partial(after_import, name, then))
    else:
        then()


def namespace_spec(name: str, search: Callable[[], Sequence[str]]) -> ModuleSpec:
    """Return the spec of a namespace package, whose directories `search` returns.

    `importlib.resources` rejects a plain list of directories. Python's own class for them, which is
    only public since Python 3.15, also repeats the search whenever `sys.path` changes.
    """

    def find(*_: object) -> ModuleSpec:
        spec = ModuleSpec(name, None, is_package=True)
        spec.submodule_search_locations = list(search())
        return spec

    path_class = import_module("importlib._bootstrap_external")._NamespacePath
    spec = find()
    spec.submodule_search_locations = path_class(name, spec.submodule_search_locations, find)
    return spec


def _after_running_import(spec: Any, then: Callable[[], object]) -> None:
    """Call `then` when importlib clears `spec._initializing` at the end of the module's import."""
    plain: Any = type(spec)

    def note(self: Any, name: str, value: Any) -> None:
        has_ended = name == "_initializing" and not value
        if has_ended:
            object.__setattr__(self, "__class__", plain)
        plain.__setattr__(self, name, value)
        if has_ended:
            then()

    spec.__class__ = type(plain.__name__, (plain,), {"__setattr__": note})


class _AfterImport:
    """A finder for `sys.meta_path`, which calls `then` once a package has been executed."""

    def __init__(self, package: str, then: Callable[[], object]) -> None:
        self._package = package
        self._then = then

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name != self._package:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (one.find_spec(name, path, target) for one in later if hasattr(one, "find_spec"))
        spec: Any = next(filter(None, specs), None)
        # A plain directory of the same name has no loader.
        if spec is not None and spec.loader is not None:
            spec.loader.exec_module = functools.partial(self._execute, spec.loader.exec_module)
        return spec

    def _execute(self, original: Callable[[ModuleType], None], module: ModuleType) -> None:
        original(module)
        # The loader of a zip archive is shared by all of its modules.
        if module.__name__ == self._package:
            self._then()
