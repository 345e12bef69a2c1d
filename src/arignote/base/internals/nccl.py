"""Create standalone NCCL backends that are not registered as torch.distributed groups.

The public `new_group` would need the default group, which belongs to the user.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from arignote.base.lazy import LazyModule, torch

_dist: Any = LazyModule("torch.distributed")


def open_backend(store: Any, rank: int, size: int, seconds: float, device: torch.device) -> Any:
    """Create an NCCL backend with a timeout of `seconds`. It may connect immediately."""
    backend = _dist.ProcessGroupNCCL
    options = backend.Options()
    # `set_timeout` would come too late for a backend that connects in its constructor.
    options._timeout = timedelta(seconds=seconds)
    try:
        return backend(store, rank, size, options, device_id=device)
    except TypeError:
        # In older torch versions, the backend takes its device from the first collective.
        return backend(store, rank, size, options)


def set_timeout(backend: Any, timeout: timedelta) -> None:
    """Change the timeout of one of torch's own backends."""
    if hasattr(backend, "set_timeout"):
        backend.set_timeout(timeout)
    else:
        backend._set_default_timeout(timeout)


class Backends:
    """Holds one NCCL backend for each GPU that this worker uses.

    In torch 2.16, a backend supports only one GPU. Each backend is created on first use, so all
    workers must first use their GPUs in the same order.
    """

    def __init__(self, store: Any) -> None:
        self._store = store
        self.opened: dict[torch.device, Any] = {}

    def on(self, device: torch.device, start: Callable[[Any], Any]) -> Any:
        """Return the backend for `device`, creating it with `start(store)` on first use."""
        if device not in self.opened:
            self.opened[device] = start(_dist.PrefixStore(f"nccl {len(self.opened)}", self._store))
        return self.opened[device]

    def close(self, *, abort: bool) -> None:
        """Shut down the backends after their pending operations, or immediately with `abort`."""
        for backend in self.opened.values():
            (backend.abort if abort else backend.shutdown)()
        self.opened.clear()
        self._store = None
