"""Modules of the first release whose names have moved: importing one still works, and warns."""

from __future__ import annotations

import importlib
import sys
import warnings
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

MOVED = {
    "arignote.data.open": "arignote.data.base",
    "arignote.models.gpt": "arignote.models.language",
    "arignote.models.lsgan": "arignote.models.gan",
    "arignote.models.lstm": "arignote.models.language",
    "arignote.models.mlp": "arignote.models.cifar10",
    "arignote.models.wgan": "arignote.models.gan",
    "arignote.models.wide_resnet": "arignote.models.resnet",
    "arignote.trainer.attach": "arignote.compat.attach",
}


class _Finder:
    """Finds and loads the modules in `MOVED`."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        loader: Any = self
        return ModuleSpec(name, loader) if name in MOVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        new = MOVED[module.__name__]
        public = "arignote" if new.startswith("arignote.compat") else new
        # `warnings` skips the frames of importlib, so this is the line with the import.
        warnings.warn(
            f"{module.__name__} has moved: import from {public}", DeprecationWarning, stacklevel=2
        )
        names = vars(importlib.import_module(new))
        vars(module).update({name: names[name] for name in names if not name.startswith("_")})


def install() -> None:
    """Add the finder after Python's own, so that it only sees modules that do not exist."""
    sys.meta_path.append(_Finder())
