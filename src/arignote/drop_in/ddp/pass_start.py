"""Detect the start of a backward pass without running Python code for every gradient."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any


class PassStart:
    """Calls `on_start` when the first gradient of a backward pass is accumulated.

    Each parameter's hook only reads the attribute `begun`, which runs no Python code. While that
    attribute is missing, `__getattr__` calls `on_start`, which is expected to set it.
    """

    begun: None

    def __init__(self, on_start: Callable[[], None]) -> None:
        # A strong reference would form a cycle through torch's C++ objects, which Python's garbage
        # collector cannot see.
        self._on_start = weakref.WeakMethod(on_start)

    def hook(self) -> Callable[[Any], None]:
        """Return a function for `register_post_accumulate_grad_hook`."""
        return partial(getattr, self, "begun")  # The parameter becomes the unused default.

    def __getattr__(self, name: str) -> None:
        if name != "begun":
            raise AttributeError(name)
        try:
            if (on_start := self._on_start()) is not None:
                on_start()
        except AttributeError as error:
            raise RuntimeError(error) from error  # `getattr` would swallow it.

    def end(self) -> bool:
        """Reset for the next backward pass, and return whether a pass had started."""
        return vars(self).pop("begun", False) is None
