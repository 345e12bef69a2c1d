"""Extend the timeouts of process groups, which torch has no public API to list or read."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

from arignote.base.internals.patches import Patch
from arignote.base.lazy import torch


class Extension:
    """Extra time that is added to the timeout of every current and future process group."""

    def __init__(self) -> None:
        self._extra = timedelta()
        self._left = weakref.WeakKeyDictionary[Any, dict[str, timedelta]]()
        """The timeouts that we last set on each group. Any other value was set by the script."""
        Patch(_c10d, "_new_process_group_helper", self._wrap_creation).hold()

    def change_to(self, extra: timedelta) -> None:
        """Replace the current extension with `extra`. Torch only stores whole milliseconds."""
        for group in list(_c10d()._world.pg_map):
            left = self._left.setdefault(group, {})
            # Two devices may share a backend, so we read all timeouts before we change one.
            for name, timeout, set_timeout in list(_timeouts_of(group)):
                of_script = timeout - self._extra if timeout == left.get(name) else timeout
                left[name] = of_script + extra
                set_timeout(left[name])
        self._extra = extra

    def _wrap_creation(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def create(*arguments: Any, **options: Any) -> Any:
            if not self._extra or options.get("timeout") is None:
                return original(*arguments, **options)
            # The creation itself already waits for the other members.
            options["timeout"] += self._extra
            group, store = original(*arguments, **options)
            if isinstance(group, _c10d().ProcessGroup):
                self._left[group] = {name: timeout for name, timeout, _ in _timeouts_of(group)}
            return group, store

        return create


def _c10d() -> Any:
    return torch.distributed.distributed_c10d


def _timeouts_of(group: Any) -> Iterator[tuple[str, timedelta, Callable[[timedelta], None]]]:
    """Yield (name, value, setter) for each timeout of a process group."""
    for device in group._device_types:
        # Some backends, such as torch's own for MPI, have no timeout.
        with suppress(AttributeError, RuntimeError):
            backend = group._get_backend(device)
            backend = getattr(backend, "wrapped_pg", backend)
            set_timeout = getattr(backend, "set_timeout", None) or backend._set_default_timeout
            yield device.type, backend.options._timeout, set_timeout
    if group is torch.distributed.group.WORLD:
        # NCCL's first collective waits for worker 0 in the store, which all groups share.
        store = _c10d()._get_default_store()
        yield "store", store.timeout, store.set_timeout
