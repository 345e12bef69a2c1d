"""In a worker: tell the agent each checkpoint that the Hugging Face Trainer begins to write.

Its files cannot show that. Other scripts also name their folders `checkpoint-N`, and another run
may be saving in the same working folder.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from traceback import walk_stack
from typing import Any

from arignote.base import control

SAVES = "saves"
"""A folder in the control folder, with a link to each checkpoint."""


def note_saves() -> None:
    """Watch `os.makedirs` if an agent has started this worker."""
    folder = control.folder()
    if folder is not None and (folder / SAVES).is_dir():
        from arignote.base.internals.patches import Patch

        Patch(lambda: os, "makedirs", functools.partial(_noting, folder / SAVES)).hold()


def _noting(saves: Path, original: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(original)
    def makedirs(name: Any, *arguments: Any, **options: Any) -> None:
        path = Path(os.fsdecode(name))
        if path.name.startswith("checkpoint-") and _is_trainer_saving():
            with suppress(OSError):
                link = saves / f"{os.getpid()}-{hash(path)}"
                link.symlink_to(path.parent.resolve() / path.name)
        original(name, *arguments, **options)

    return makedirs


def _is_trainer_saving() -> bool:
    return any(
        frame.f_code.co_name == "_save_checkpoint"
        and frame.f_globals.get("__name__") == "transformers.trainer"
        for frame, _ in walk_stack(sys._getframe())
    )
