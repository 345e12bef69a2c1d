"""Load kernels from Numba's disk cache safely, and without importing Numba's compiler.

Before Numba reads its cache, it imports everything that it can compile, including much of SciPy.
That takes longer than importing Numba itself. A cached kernel needs only Numba's allocator, and
after a cache miss the compiler imports the rest anyway.
"""

from __future__ import annotations

import hashlib
import os
import struct
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from arignote.base.internals import registry


def cache_folder(source: Path) -> Path | None:
    """Return Numba's cache directory for a source file, without the slow import of Numba."""
    own = f"{source.parent.name}_{hashlib.sha1(str(source.parent).encode()).hexdigest()}"
    of_user = os.getenv("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111
    folders = [source.parent / "__pycache__", Path(of_user, "numba", own)]
    if given := os.getenv("NUMBA_CACHE_DIR"):
        folders.insert(0, Path(given, own).absolute())
    return next(filter(_is_writable, folders), None)


def _is_writable(folder: Path) -> bool:
    existing = (one for one in (folder, *folder.parents) if os.access(one, os.F_OK))
    return os.access(next(existing, folder), os.W_OK)


def has_entry(source: Path, loop: str) -> bool:
    """Return whether the kernel `loop` in `source` has an up-to-date entry in Numba's cache."""
    folder = cache_folder(source)
    pattern = f"{source.stem}.{loop}_*.py{sys.version_info.major}{sys.version_info.minor}*.nbi"
    with suppress(OSError):
        # An index identifies its source by hash or, in older Numba versions, by pickled mtime.
        digest = hashlib.sha256(source.read_bytes()).digest()
        stamps = digest, struct.pack(">d", source.stat().st_mtime)
        for index in folder.glob(pattern) if folder else ():
            is_current = any(stamp in index.read_bytes() for stamp in stamps)
            if is_current and index.with_suffix(".1.nbc").exists():
                return True
    return False


def check_entries(dispatcher: Any) -> None:
    """Store the cache key with each cached kernel, and treat a mismatched key as a cache miss.

    The key contains the argument types and the CPU. Numba's index maps it to a numbered file
    without locking, so workers that compile concurrently can leave the wrong kernel in that file.
    """
    with suppress(AttributeError):
        files = dispatcher._cache._cache_file
        save, load = files.save, files.load

        def load_if_right(key: Any) -> Any:
            stored_key, loop = load(key) or (None, None)
            return loop if stored_key == key else None

        files.save = lambda key, loop: save(key, (key, loop))
        files.load = load_if_right


def load_without_compiler(dispatcher: Any) -> None:
    """Make a cached Numba function load without importing the compiler, if Numba allows it.

    The kernel must not use hashing, because the compiler's imports define the symbols for it.
    """
    with suppress(AttributeError, ImportError):
        cache = dispatcher._cache
        load = cache._load_overload
        start_allocator = import_module("numba.core.runtime").rtsys.initialize
        environments: Any = import_module("numba.core.environment")
        rebuild = environments._rebuild_env

        def rebuild_without_import(module: str, *rest: Any) -> Any:
            # Each function in the loop, such as `max`, would import the module that implements it,
            # for its globals. Only Numba's object mode reads those, so any module will do.
            return rebuild(module if module in sys.modules else "numba", *rest)

        def load_overload(signature: Any, context: Any) -> Any:
            start_allocator(context)
            # The caller holds the lock of Numba's compiler, so no other thread loads meanwhile.
            registry.replace(environments, "_rebuild_env", rebuild_without_import)
            try:
                return load(signature, context)
            finally:
                registry.replace(environments, "_rebuild_env", rebuild)

        cache.load_overload = load_overload  # Only our own loop has this cache.
