"""Tell the launcher whenever the Hugging Face Trainer starts writing a checkpoint.

The files alone do not show which checkpoints belong to this run. Other scripts also use the name
`checkpoint-N`, and another run may be saving to the same working directory.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from arignote.base import control

SAVES = "saves"
"""The subdirectory of the control directory with a symlink to each checkpoint that was started."""


def note_saves() -> None:
    """Patch the Trainer to record new checkpoints, if this worker was launched over ssh."""
    folder = control.folder()
    if folder is None or not (folder / SAVES).is_dir():
        return
    from arignote.base.internals.trainer import patch_of_new_checkpoints

    def note(path: Path) -> None:
        with suppress(OSError):
            symlink = folder / SAVES / f"{os.getpid()}-{hash(path)}"
            symlink.symlink_to(path.parent.resolve() / path.name)

    patch_of_new_checkpoints(note).hold()
