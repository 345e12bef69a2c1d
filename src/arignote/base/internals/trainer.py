"""The private name of the Hugging Face Trainer that we use."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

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
