"""The private names of the Hugging Face Trainer that we use."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial, wraps
from pathlib import Path
from traceback import walk_stack
from typing import Any

from arignote.base.internals.patches import Patch
from arignote.base.log import logger


def before_logging(trainer: Any, hook: Callable[[Any], None]) -> None:
    """Pass a Trainer's sum of losses to `hook` before it may log that; no callback gets it."""
    original = getattr(trainer, "_maybe_log_save_evaluate", None)
    if original is None:
        logger.warning("with this transformers, the logged loss is not weighted by the shares")
    else:
        trainer._maybe_log_save_evaluate = partial(_hooked, hook, original)


def _hooked(hook: Any, original: Any, tr_loss: Any, *arguments: Any, **options: Any) -> Any:
    hook(tr_loss)
    return original(tr_loss, *arguments, **options)


def patch_of_new_checkpoints(hook: Callable[[Path], None]) -> Patch:
    """Return the patch that calls `hook` before a Trainer writes a checkpoint to that folder.

    No callback comes before a save. Through `os.makedirs`, we need not import transformers.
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


def _is_saving() -> bool:
    return any(
        frame.f_code.co_name == "_save_checkpoint"
        and frame.f_globals.get("__name__") == "transformers.trainer"
        for frame, _ in walk_stack(sys._getframe())
    )
