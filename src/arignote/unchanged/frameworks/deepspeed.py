"""Refuse DeepSpeed as soon as we know that it trains.

Importing it is no reason, since many do. Nor is an engine that only runs a teacher.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable
from typing import Any

from arignote.base.internals import Patch
from arignote.base.internals.imports import after_import
from arignote.unchanged.unsupported import DEEPSPEED, refuse


def watch() -> None:
    """Stop at an engine that trains, or under Accelerate at its state, before a model is loaded."""
    engine = "deepspeed.runtime.engine", "DeepSpeedEngine"
    _refuse_in(*engine, "__init__", _gets_optimizer)
    # An optimizer that only the configuration names may never be used.
    for method in ("backward", "step"):
        _refuse_in(*engine, method, lambda _: True)
    _refuse_in("deepspeed.runtime.pipe.engine", "PipelineEngine", "train_batch", lambda _: True)
    for state in ("PartialState", "AcceleratorState"):
        _refuse_in("accelerate.state", state, "__init__", lambda _: _is_on_in_accelerate())


def _gets_optimizer(given: dict[str, Any]) -> bool:
    if given.get("optimizer") is None or "model" not in given:
        return False
    return any(parameter.requires_grad for parameter in given["model"].parameters())


def _is_on_in_accelerate() -> bool:
    # `accelerate launch`, a plug-in and the Trainer's argument `deepspeed` all set this variable.
    return os.environ.get("ACCELERATE_USE_DEEPSPEED", "").lower() == "true"


def _refuse_in(
    module: str, name: str, method: str, trains: Callable[[dict[str, Any]], bool]
) -> None:
    """Let a method of this class refuse the script if `trains(its arguments by their names)`."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        names = inspect.signature(original).parameters

        @functools.wraps(original)
        def call(*arguments: Any, **options: Any) -> Any:
            if trains(dict(zip(names, arguments, strict=False)) | options):
                refuse(*DEEPSPEED)
            return original(*arguments, **options)

        return call

    def patch() -> None:
        owner = getattr(sys.modules[module], name, None)
        if owner and method in vars(owner):
            Patch(lambda: owner, method, wrap).hold()

    after_import(module, patch)
