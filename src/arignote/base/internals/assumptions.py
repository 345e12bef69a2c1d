"""Runtime checks that torch's private APIs behave as Arignote expects, run once per process."""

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
    """Return a decorator that registers a function as the check for the assumption `name`.

    The check must be fast, so it must not import torch's compiler.
    """
    return lambda check: _CHECKS.setdefault(name, check)


def small_parameter() -> torch.Tensor:
    """Return a small CPU tensor that requires gradients, for use in checks."""
    return torch.ones(2, 2, device="cpu", requires_grad=True)


@contextmanager
def _recording() -> Iterator[None]:
    with torch.inference_mode(False), torch.enable_grad():
        yield


def holds(check: Callable[[], bool]) -> bool:
    """Run `check` with gradients enabled and return its result, or False if it raises."""
    try:
        with _one_at_a_time, _recording():
            return check()
    except Exception:
        return False


@functools.cache
def works(assumption: str) -> bool:
    """Return whether the installed torch passes the check registered under the given name."""
    return holds(_CHECKS[assumption])


def require(assumption: str, purpose: str) -> None:
    """Raise a UserError if torch fails the check of an assumption that `purpose` depends on."""
    if not works(assumption):
        raise UserError(
            f"torch {torch.__version__} has changed internal behavior ({assumption}) that Arignote "
            f"relies on for {purpose}. Upgrade Arignote or install an older version of torch."
        )
