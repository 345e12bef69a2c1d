"""Forward keyboard input to the MPI launcher, which cannot read from the terminal itself."""

from __future__ import annotations

import os
import select
import sys
from contextlib import suppress
from typing import IO

from arignote.launch_common.signals import is_in_background


def pass_on_keyboard(pipe: IO[bytes]) -> None:
    """Copy typed text to `pipe` while this process is in the terminal's foreground."""
    keyboard = sys.stdin.fileno()
    with suppress(OSError):
        while not pipe.closed and not is_in_background(keyboard):
            typed, room, _ = select.select([keyboard], [pipe], [], 0)
            if not (typed and room):
                return
            text = os.read(keyboard, select.PIPE_BUF)
            if text:
                os.write(pipe.fileno(), text)
            else:
                pipe.close()
