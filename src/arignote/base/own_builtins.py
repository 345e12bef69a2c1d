"""Undo a script's changes to builtins such as `print` while Arignote imports or compiles code.

Scripts often replace `print` so that only one worker prints. But libraries assume that the builtins
they see at import time are the originals, and Numba fails otherwise. Every Arignote module,
including its imports, therefore executes inside `own_builtins`, and so does Numba's compiler.

Other threads also see the original builtins during that time. `open`, `__import__` and the `sys`
streams are not restored, because those threads' I/O depends on them. This file is not in
`internals`, because the loader of that package needs it.
"""

from __future__ import annotations

import builtins
import gc
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import BuiltinFunctionType
from typing import Any

_NAMES = vars(builtins)
_OF_OTHER_MODULES = {"open", "help", "exit", "quit", "copyright", "credits", "license"}
_WAIT_SECONDS, _LOOK_SECONDS = 60.0, 0.005


def _is_own(value: object) -> bool:
    return type(value) in (BuiltinFunctionType, type) and value.__module__ == "builtins"


def _find_own() -> dict[str, Any]:
    names = {name for name in _NAMES if name[:1].islower()} - _OF_OTHER_MODULES
    values = [_NAMES[name] for name in names]
    if not all(map(_is_own, values)):
        # The script already replaced a builtin. The original is still alive and refers to its
        # module.
        values += gc.get_referrers(builtins)
    return {value.__name__: value for value in filter(_is_own, values) if value.__name__ in names}


_OWN = _find_own()
_of_script: dict[str, Any] = {}
_users: list[int] = []
"""The identifiers of the threads that are inside `own_builtins`."""
_lock = threading.RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
    )


def _replaced() -> dict[str, Any]:
    return {name: _NAMES[name] for name, own in _OWN.items() if _NAMES.get(name, own) is not own}


@contextmanager
def own_builtins() -> Iterator[None]:
    """Restore Python's original builtins until the last thread has exited this context."""
    with _lock:
        _users.append(threading.get_ident())
        _of_script.update(_replaced())
        _NAMES.update({name: _OWN[name] for name in _of_script})
    try:
        yield
    finally:
        with _lock:
            _users.remove(threading.get_ident())
            if not _users:
                # Keep any builtin that another thread has replaced in the meantime.
                _NAMES.update(_of_script | _replaced())
                _of_script.clear()


@contextmanager
def between_imports() -> Iterator[None]:
    """Wait until no other thread imports or compiles Arignote's code, and keep it from starting.

    Fork inside this context, or the child may inherit a held lock of a module or of Numba. The wait
    ends after a minute, because the other thread may need a module that the caller is importing.
    """
    deadline = time.monotonic() + _WAIT_SECONDS
    while True:
        with _lock:
            if set(_users) <= {threading.get_ident()} or time.monotonic() > deadline:
                yield
                return
        time.sleep(_LOOK_SECONDS)
