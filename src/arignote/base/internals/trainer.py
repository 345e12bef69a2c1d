"""Patches that hook into logging, checkpointing and `train` of the Hugging Face Trainer."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from functools import partial, wraps
from pathlib import Path
from traceback import walk_stack
from typing import Any

from arignote.base.internals.imports import after_import
from arignote.base.internals.patches import Holder, Patch
from arignote.base.log import logger

_MODULE = "transformers.trainer"


def before_logging(trainer: Any, hook: Callable[[Any], None]) -> None:
    """Pass a Trainer's accumulated loss to `hook` before the Trainer logs it.

    Trainer callbacks cannot access that loss.
    """
    original = getattr(trainer, "_maybe_log_save_evaluate", None)
    if original is None:
        logger.warning(
            "with this version of transformers, the logged loss is not weighted by each worker's "
            "share of the batch"
        )
    else:
        trainer._maybe_log_save_evaluate = partial(_hooked, hook, original)


def _hooked(hook: Any, original: Any, tr_loss: Any, *arguments: Any, **options: Any) -> Any:
    hook(tr_loss)
    return original(tr_loss, *arguments, **options)


def patch_of_new_checkpoints(hook: Callable[[Path], None]) -> Patch:
    """Return a patch that calls `hook(directory)` before a Trainer writes a checkpoint.

    No Trainer callback runs before a save. Patching `os.makedirs` avoids importing transformers.
    """

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        @wraps(original)
        def makedirs(name: Any, *arguments: Any, **options: Any) -> None:
            path = Path(os.fsdecode(name))
            if path.name.startswith("checkpoint-") and _is_saving():
                hook(path)
            original(name, *arguments, **options)

        return makedirs

    return Patch(lambda: os, "makedirs", wrap)


def patch_of_written_checkpoints(hook: Callable[[Path], None]) -> Patch:
    """Return the patch that calls `hook` once a Trainer has written a checkpoint's last file.

    The callback `on_save` only comes after older checkpoints have been deleted.
    """

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        @wraps(original)
        def save_to_json(state: Any, json_path: str) -> None:
            original(state, json_path)
            if _is_saving():
                hook(Path(json_path).parent)

        return save_to_json

    return Patch(lambda: sys.modules[_MODULE].TrainerState, "save_to_json", wrap)


def around_train(around: Callable[[Callable[..., Any], Any, dict[str, Any]], Any]) -> None:
    """Patch `Trainer.train` to call `around(original, trainer, arguments_by_name)` instead."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        names = list(inspect.signature(original).parameters)[1:]

        @wraps(original)
        def train(trainer: Any, /, *arguments: Any, **options: Any) -> Any:
            given = dict(**dict(zip(names, arguments, strict=False)), **options)
            return around(partial(original, trainer), trainer, given)

        return train

    after_import(_MODULE, Patch(lambda: sys.modules[_MODULE].Trainer, "train", wrap).hold)


def without_epochs(trainer: Any) -> Holder:
    """Make a Trainer skip all epochs, but still load its checkpoint and finish normally."""
    name = "set_initial_training_values"
    if (original := getattr(trainer, name, None)) is None:
        logger.warning(
            "with this version of transformers, resuming a training run that has already finished "
            "may run one extra step"
        )
        return Holder()
    setattr(trainer, name, lambda *given, **options: (0, *original(*given, **options)[1:]))
    return Holder(partial(delattr, trainer, name))


def _is_saving() -> bool:
    return any(
        frame.f_code.co_name == "_save_checkpoint" and frame.f_globals.get("__name__") == _MODULE
        for frame, _ in walk_stack(sys._getframe())
    )
