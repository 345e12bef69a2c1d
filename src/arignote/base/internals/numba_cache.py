"""Load compiled loops from Numba's cache: only the right ones, and without its compiler.

Before Numba looks into its cache, it imports all that it can compile, and with that much of SciPy.
That takes longer than the import of Numba itself. A cached loop needs only Numba's allocator, and
after a miss the compiler imports the rest by itself.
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
    """Return where Numba would cache the loops of a file, without the slow import of Numba."""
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
    """Return whether this Python has cached a loop of a file since that file last changed."""
    folder = cache_folder(source)
    pattern = f"{source.stem}.{loop}_*.py{sys.version_info.major}{sys.version_info.minor}*.nbi"
    with suppress(OSError):
        # An index names its source by a hash, or with an older Numba by the pickled time of change.
        digest = hashlib.sha256(source.read_bytes()).digest()
        stamps = digest, struct.pack(">d", source.stat().st_mtime)
        for index in folder.glob(pattern) if folder else ():
            is_current = any(stamp in index.read_bytes() for stamp in stamps)
            if is_current and index.with_suffix(".1.nbc").exists():
                return True
    return False


def check_entries(dispatcher: Any) -> None:
    """Store its key in each cached loop, and treat a loop with another key as a miss.

    The key has the types of the arguments and the processor. Numba's index maps it to a numbered
    file, and has no lock. So workers that compile at once can leave another key's loop there.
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
    """Change how a result of `numba.njit(cache=True)` loads; another Numba keeps its own way.

    The loop must not hash, because the compiler's imports define the symbols for that.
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
