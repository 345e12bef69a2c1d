"""Torch's NCCL backend on its own, outside of torch.distributed's list of groups.

The public `new_group` would need the default group, which belongs to the user.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from arignote.base.lazy import LazyModule, torch

_dist: Any = LazyModule("torch.distributed")


def open_backend(store: Any, rank: int, size: int, seconds: float, device: torch.device) -> Any:
    """Return a backend whose collectives time out after `seconds`. It may connect at once."""
    backend = _dist.ProcessGroupNCCL
    options = backend.Options()
    # `set_timeout` would come too late for a backend that connects in its constructor.
    options._timeout = timedelta(seconds=seconds)
    try:
        return backend(store, rank, size, options, device_id=device)
    except TypeError:
        # The backend of older torches takes its device from the first collective.
        return backend(store, rank, size, options)
