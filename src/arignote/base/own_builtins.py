"""Give Python's own builtins back to the code that we import or compile in the middle of a script.

Scripts replace `print` so that only one worker speaks. But libraries take the builtins that they
find at their import for Python's own, and Numba fails if one is not. So each module of ours is
executed within `own_builtins`, with all that it imports, and so is Numba's compiler.

Other threads see Python's own for that time too. `open`, `__import__` and the streams of `sys` stay
the script's, because what these threads read and write depends on them. This file is not in
`internals`, because the loader of that package needs it.
"""

from __future__ import annotations

import builtins
import gc
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import BuiltinFunctionType
from typing import Any

_NAMES = vars(builtins)
_OF_OTHER_MODULES = {"open", "help", "exit", "quit", "copyright", "credits", "license"}


def _is_own(value: object) -> bool:
    return type(value) in (BuiltinFunctionType, type) and value.__module__ == "builtins"


def _find_own() -> dict[str, Any]:
    names = {name for name in _NAMES if name[:1].islower()} - _OF_OTHER_MODULES
    values = [_NAMES[name] for name in names]
    if not all(map(_is_own, values)):
        # The script has come first. Python keeps each function alive, and it refers to its module.
        values += gc.get_referrers(builtins)
    return {value.__name__: value for value in filter(_is_own, values) if value.__name__ in names}


_OWN = _find_own()
_of_script: dict[str, Any] = {}
_users: list[None] = []
_lock = threading.RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
    )


def _replaced() -> dict[str, Any]:
    return {name: _NAMES[name] for name, own in _OWN.items() if _NAMES.get(name, own) is not own}


@contextmanager
def own_builtins() -> Iterator[None]:
    """Undo the script's replacements until the last thread has left such a block."""
    with _lock:
        _users.append(None)
        _of_script.update(_replaced())
        _NAMES.update({name: _OWN[name] for name in _of_script})
    try:
        yield
    finally:
        with _lock:
            _users.pop()
            if not _users:
                # What another thread has replaced meanwhile stays.
                _NAMES.update(_of_script | _replaced())
                _of_script.clear()
