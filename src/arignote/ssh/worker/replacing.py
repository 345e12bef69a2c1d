"""Helpers for monkey-patching built-in functions and classes without changing their behavior."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import update_wrapper
from importlib import import_module
from types import ModuleType
from typing import Any

from arignote.base.internals import registry

_WITH_OWN_NAMES = ("io", "tarfile", "bz2", "tokenize", "pathlib", "glob")
"""Modules that keep their own reference to a patched function, directly or in a class."""


class _Builtin(staticmethod):  # type: ignore[type-arg]
    """A function wrapper that, like a built-in, is not bound as a method and is pickled by name."""

    location: tuple[str, str]

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (_Module(self.location[0]), self.location[1])


class _Module:
    def __init__(self, name: str) -> None:
        self._name = name

    def __reduce__(self) -> tuple[Any, ...]:
        return import_module, (self._name,)


def replace(module: ModuleType, name: str, wrap: Callable[[Any], Callable[..., Any]]) -> None:
    """Replace `module.name` with `wrap(original)`, including aliases in the standard library."""
    original = getattr(module, name)
    replacement = _Builtin(update_wrapper(wrap(original), original))
    replacement.location = module.__name__, name
    registry.replace(module, name, replacement)
    for other in filter(None, map(sys.modules.get, _WITH_OWN_NAMES)):
        classes = (value for value in vars(other).values() if isinstance(value, type))
        for owner in [other, *(cls for cls in classes if cls.__module__ == other.__name__)]:
            for alias, value in list(vars(owner).items()):
                if value is original or (
                    type(value) is staticmethod and value.__func__ is original
                ):
                    registry.replace(owner, alias, replacement, alias_of=replacement.location)
    kinds = "fd", "dir_fd", "follow_symlinks", "effective_ids"
    for supported in (getattr(os, f"supports_{kind}") for kind in kinds):
        if original in supported:
            supported.add(replacement)


def imitation(original: type, create: Callable[..., Any]) -> Any:
    """Return a proxy for the native class `original` that builds instances by calling `create`."""

    class Imitation(type):
        def __new__(cls, name: str, bases: tuple[type, ...], members: Any, **options: Any) -> Any:
            if not bases:
                return super().__new__(cls, name, bases, members)
            # A script's subclass derives from the real class.
            real = tuple(original if isinstance(base, cls) else base for base in bases)
            return type(name, real, members, **options)

        def __call__(cls, *arguments: Any, **options: Any) -> Any:
            return create(*arguments, **options)

        def __getattr__(cls, name: str) -> Any:
            return getattr(original, name)

        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, original)

        def __subclasscheck__(cls, subclass: type) -> bool:
            return subclass is cls or issubclass(subclass, original)

    members = {"__module__": original.__module__, "__init__": original.__init__}  # type: ignore[misc]
    return Imitation(original.__name__, (), members)
