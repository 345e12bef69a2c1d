"""Proxies that delay the import of slow modules until their first use.

`from arignote.base.lazy import torch` keeps modules such as routes and codecs fast to import, so
that the launcher can validate the user's options without loading PyTorch.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any


class LazyModule:
    """A proxy that imports the module `name` when one of its attributes is first read."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, name: str) -> Any:
        # Since Python 3.15, a dataclass looks up each dotted annotation to see if it is ClassVar.
        if sys._getframe(1).f_globals.get("__name__") == "dataclasses":
            raise AttributeError(name)
        value = getattr(importlib.import_module(self._name), name)
        if not name.startswith("__"):
            setattr(self, name, value)
        return value


if TYPE_CHECKING:
    import torch as torch
else:
    torch = LazyModule("torch")
