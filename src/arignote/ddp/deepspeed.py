"""Refuse DeepSpeed as soon as a script turns it on. Importing it is no reason, since many do."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from typing import Any

from arignote.base.internals import Patch
from arignote.base.internals.imports import after_import
from arignote.ddp.refusals import DEEPSPEED, refuse


def watch() -> None:
    """Stop at DeepSpeed's engine, or under Accelerate at its state, before a model is loaded."""
    _refuse_in("deepspeed.runtime.engine", "DeepSpeedEngine", lambda: True)
    for state in ("PartialState", "AcceleratorState"):
        _refuse_in("accelerate.state", state, _is_on_in_accelerate)


def _is_on_in_accelerate() -> bool:
    # `accelerate launch`, a plug-in and the Trainer's argument `deepspeed` all set this variable.
    return os.environ.get("ACCELERATE_USE_DEEPSPEED", "").lower() == "true"


def _refuse_in(module: str, name: str, is_on: Callable[[], bool]) -> None:
    """Let the constructor of this class refuse the script if `is_on()`."""

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(original)
        def construct(*arguments: Any, **options: Any) -> None:
            if is_on():
                refuse(*DEEPSPEED)
            original(*arguments, **options)

        return construct

    def patch() -> None:
        if owner := getattr(sys.modules[module], name, None):
            Patch(lambda: owner, "__init__", wrap).hold()

    after_import(module, patch)
