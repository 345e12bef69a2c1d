"""Let the workers on the launcher's host print directly to its terminal."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

from arignote.base import control, own_stderr

_STREAMS = {"stdout": 1, "stderr": 2}


def offer_terminal(folder: Path) -> None:
    """Create symlinks to the launcher's terminal in `folder`, so that workers can print to it."""
    for name, number in _STREAMS.items():
        with suppress(OSError):
            (folder / name).symlink_to(os.ttyname(number))


def take_terminal() -> None:
    """Print directly to the launcher's terminal, if there is one.

    Open MPI forwards whole lines only, which breaks progress bars and the prompt of `input`. MPI's
    own messages still go through the launcher, which searches them for the cause of a failure.
    """
    here = control.folder()
    if here is None:
        return
    for name in _STREAMS:
        with suppress(OSError):
            terminal = os.open(here / name, os.O_WRONLY | os.O_NOCTTY)
            getattr(sys, name).flush()
            stream = os.fdopen(terminal, "w", buffering=1, errors="backslashreplace")
            own_stderr.add_launcher_stream(stream)
            setattr(sys, name, stream)
