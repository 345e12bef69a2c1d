"""See a backward pass begin, without touching its gradients or calling Python for each of them."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any


class PassStart:
    """Calls the method `on_start` at a gradient, unless the attribute `begun` exists.

    The hook of each parameter only reads that attribute, which takes no call in Python. If it is
    missing, Python asks `__getattr__`.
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
        """Wait for the next pass; return whether one had begun."""
        return vars(self).pop("begun", False) is None
