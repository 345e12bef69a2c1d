"""Ask for files on behalf of compiled code, which bypasses Python's `open`."""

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
    """Return a replacement for a compiled writer whose second argument, `name`, is the file."""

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
    """SQLite would create an empty database if another host still has the file open."""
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
    """Scripts read these files without asking whether they exist."""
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
