"""Patch Accelerate to detect when it steps a learning rate scheduler once per worker."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

from arignote.base.internals.imports import after_import
from arignote.base.internals.patches import Patch

_MODULE = "accelerate.scheduler"


def on_repeated_scheduler_steps(note: Callable[[], None]) -> None:
    """Call `note` whenever Accelerate is about to advance an LR scheduler once per worker."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def step(scheduler: Any, /, *arguments: Any, **options: Any) -> Any:
            if scheduler.step_with_optimizer and not scheduler.split_batches:
                note()
            return original(scheduler, *arguments, **options)

        return step

    patch = Patch(lambda: sys.modules[_MODULE].AcceleratedScheduler, "step", wrap)
    after_import(_MODULE, patch.hold)
