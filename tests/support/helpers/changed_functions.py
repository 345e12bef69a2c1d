"""Find the functions that Arignote has monkey-patched, independently of its patch registry."""

import functools
import sys
from pathlib import Path
from types import FunctionType

import arignote
from arignote.base.internals import registry

SOURCE = str(Path(arignote.__file__).parent)
PACKAGES = ("builtins", "io", "os", "shutil", "subprocess", "sys", "torch")


def is_ours(value):
    """Return whether `value` is implemented in Arignote.

    Functions are identified by their source file, because `functools.wraps` copies `__module__`.
    """
    if issubclass(kind := type(value), functools.partial):
        return is_ours(value.func)
    if kind is property:
        return is_ours(value.fget)
    if issubclass(kind, staticmethod | classmethod) or kind.__name__ == "method":
        return is_ours(value.__func__)
    if kind is FunctionType:
        return value.__code__.co_filename.startswith(SOURCE)
    return callable(value) and str(kind.__module__).startswith("arignote")


def compare():
    """Return all patched names, the unregistered patches, and the patches without a reason."""
    owners = {}
    for path, module in list(sys.modules.items()):
        if path.partition(".")[0] in PACKAGES and hasattr(module, "__dict__"):
            owners[path] = module
            classes = [item for item in vars(module).items() if issubclass(type(item[1]), type)]
            owners |= {f"{path}.{name}": kind for name, kind in classes}
    replaced, recorded = {}, set()
    for path, owner in owners.items():
        for name, value in list(vars(owner).items()):
            if is_ours(value):
                replaced[f"{path}.{name}"] = value
                if (id(owner), name) in registry.applied:
                    # A module that is imported later gets one of these by its own `from` import.
                    while value is not None:
                        recorded.add(id(value))
                        value = getattr(value, "__wrapped__", None)
    return {
        "replaced": sorted(replaced),
        "unrecorded": sorted(name for name, value in replaced.items() if id(value) not in recorded),
        "unexplained": [t for t in registry.applied.values() if not registry.reasons_for(*t)],
    }
