"""What we do for the Hugging Face Trainer."""

from __future__ import annotations

import sys
from traceback import walk_stack


def count_tokens_alone() -> None:
    """Let a Trainer that is wrapping its model divide the loss by this worker's tokens.

    To count those of all workers, it would wait for them in every step.
    """
    trainer = getattr(sys.modules.get("transformers.trainer"), "Trainer", None)
    if trainer is None:
        return
    # The Trainer registers nowhere, but it is among our callers.
    for frame, _ in walk_stack(None):
        caller = frame.f_locals.get("self")
        if isinstance(caller, trainer):
            caller.args.average_tokens_across_devices = False
