"""Try what we assume about torch, once in a process."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from arignote.base.errors import UserError
from arignote.base.lazy import torch

Check = Callable[[], bool]
_CHECKS: dict[str, Check] = {}
_one_at_a_time = threading.RLock()


def assumption(name: str) -> Callable[[Check], Check]:
    """Make a function the check of `name`. It must be quick, so it must not import the compiler."""
    return lambda check: _CHECKS.setdefault(name, check)


def small_parameter() -> torch.Tensor:
    """Return a leaf for a check."""
    return torch.ones(2, 2, device="cpu", requires_grad=True)


@contextmanager
def _recording() -> Iterator[None]:
    with torch.inference_mode(False), torch.enable_grad():
        yield


def holds(check: Callable[[], bool]) -> bool:
    """Return whether `check` returns True; an error of any kind means that it does not."""
    try:
        with _one_at_a_time, _recording():
            return check()
    except Exception:
        return False


@functools.cache
def works(assumption: str) -> bool:
    """Return whether this torch behaves as we assume; the name is one given to `assumption`."""
    return holds(_CHECKS[assumption])


def require(assumption: str, purpose: str) -> None:
    """Raise a UserError unless an assumption holds without which `purpose` would be wrong."""
    if not works(assumption):
        raise UserError(
            f"torch {torch.__version__} has changed internal behavior ({assumption}) that Arignote "
            f"relies on for {purpose}. Upgrade Arignote or install an older version of torch."
        )
