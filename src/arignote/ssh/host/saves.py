"""In a worker: tell the agent each checkpoint that the Hugging Face Trainer begins to write.

The files alone cannot show which checkpoints are this run's. Other scripts also name their folders
`checkpoint-N`, and another run may be saving in the same working folder.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from arignote.base import control

SAVES = "saves"
"""This folder in the control folder has a link to each checkpoint that a worker has begun."""


def note_saves() -> None:
    """Begin to note the Trainer's checkpoints, if an agent has started this worker."""
    folder = control.folder()
    if folder is None or not (folder / SAVES).is_dir():
        return
    from arignote.base.internals.trainer import patch_of_new_checkpoints

    def note(path: Path) -> None:
        with suppress(OSError):
            symlink = folder / SAVES / f"{os.getpid()}-{hash(path)}"
            symlink.symlink_to(path.parent.resolve() / path.name)

    patch_of_new_checkpoints(note).hold()
