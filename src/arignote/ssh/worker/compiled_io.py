"""Add file sync hooks to native libraries that bypass Python's `open`, such as safetensors."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

from arignote.base.internals import registry
from arignote.ssh.worker.paths import paths
from arignote.ssh.worker.replacing import imitation

Function = Callable[..., Any]


def noting_write(save: Function, name: str = "f") -> Function:
    """Wrap a native function such as `torch.save` to notify the sync service before it writes.

    The file is the function's second positional argument, or the keyword argument `name`.
    """

    def prepared(file: Any) -> Any:
        paths().before_write(file := paths().located(file), None, "wb")
        return file

    @wraps(save)
    def noted(*arguments: Any, **options: Any) -> Any:
        if name in options:
            options[name] = prepared(options[name])
        return save(*arguments[:1], *map(prepared, arguments[1:2]), *arguments[2:], **options)

    return noted


def patch_sqlite() -> None:
    """Patch `sqlite3.connect` to fetch the database first instead of creating an empty one."""
    module: Any = sys.modules["sqlite3"]
    original = module.connect

    @wraps(original)
    def connect(database: Any, *arguments: Any, **options: Any) -> Any:
        database = paths().located(database)
        for suffix in ("", "-wal") if database not in ("", ":memory:") else ():
            paths().obtain(os.fsdecode(database) + suffix)
        if database not in ("", ":memory:") and paths().within(paths().real(database)):
            paths().before_write(database, None, "rb+")
        return original(database, *arguments, **options)

    for owner in (module, module.dbapi2):
        registry.replace(owner, "connect", connect)


def patch_safetensors() -> None:
    """Patch safetensors to download files before reading them and to announce its writes."""
    module: Any = sys.modules["safetensors"]
    original = module.safe_open

    def safe_open(filename: Any, *arguments: Any, **options: Any) -> Any:
        paths().before_read(filename := paths().located(filename))
        if paths().placeholder_at(filename) or not os.path.exists(filename):
            paths().obtain(filename)
        return original(filename, *arguments, **options)

    registry.replace(module, "safe_open", imitation(original, safe_open))
    if hasattr(module, "serialize_file"):
        registry.replace(module, "serialize_file", noting_write(module.serialize_file, "filename"))
