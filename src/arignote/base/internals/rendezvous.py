"""The places at which torchrun and `init_process_group` wait for other hosts."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from arignote.base.internals.patches import Patch
from arignote.base.lazy import LazyModule

_dist: Any = LazyModule("torch.distributed")
_ELASTIC = "torch.distributed.elastic.rendezvous.dynamic_rendezvous"


def patch_of_store(around: Callable[..., None]) -> Patch:
    """Return the patch that turns the constructor of TCPStore into `around(original, ...)`."""
    return Patch(lambda: _dist.TCPStore, "__init__", functools.partial(_wrap, around))


def has_elastic_rendezvous() -> bool:
    """Return whether this process has imported the rendezvous of elastic torchrun."""
    return "next_rendezvous" in getattr(_elastic_handler(), "__dict__", {})


def patch_of_elastic_rendezvous(around: Callable[..., Any]) -> Patch:
    """Return the patch that turns a round of that rendezvous into `around(original, ...)`."""
    return Patch(_elastic_handler, "next_rendezvous", functools.partial(_wrap, around))


def _elastic_handler() -> Any:
    return getattr(sys.modules.get(_ELASTIC), "DynamicRendezvousHandler", None)


def _wrap(around: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def method(*arguments: Any, **options: Any) -> Any:
        return around(original, *arguments, **options)

    return method
