"""What workers tell the launcher by files, which we call marks.

Workers on the launcher's host leave files for it in the control folder. Those on other hosts do not
see the folder, and name the files on stderr. Our trainer only does so until it has joined, since it
then has the run's events.
"""

from __future__ import annotations

import os
import signal
import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from arignote.base.env_vars import CONTROL_VARIABLE, LAUNCHER_VARIABLE, RELAY_VARIABLE, own_rank

if TYPE_CHECKING:
    from arignote.base import internals

INTERRUPT = signal.SIGUSR2
"""The signal that a user's script gets on Ctrl-C."""
STARTED = "started-"
"""File: MPI's launcher has started the process whose rank follows the dash."""
JOINED = "joined"
"""File: all workers have joined MPI."""
LOADED = "loaded"
"""File: a user's script has called `arignote.load`."""
COPIED = "copied"
"""File: the fork server holds a copy of a script's state, from `arignote.snapshot`."""
TAKEN_OVER = "taken-over"
"""File: a DistributedDataParallel module of the script has trained with our rule."""
STEPPED = "stepped"
"""File: an optimizer of a user's script has made a step."""
ALONE = "alone"
"""File: a worker has trained without the others."""
HAS_TRAINER = "has-trainer"
"""File: a Hugging Face Trainer has begun to train, and will find its checkpoint after a restart."""
TRANSFER = "transfer"
"""File: in a run over ssh, its time is renewed four times a second while files fill the link."""
DIVIDED = "divided"
"""File: shares have changed the sizes of a script's batches."""
RESIZE_REQUEST = ".resize-request.json"
"""File in the run's folder: the launcher is asked to go on with other workers."""
STATUS = "status-"
"""File: a worker of a user's script has called sys.exit with the exit code after the dash."""
DIED = "died-"
"""File: a worker died; the name ends with its rank and the signal, as in `1-9`; 0: `os._exit`."""
FAILED, LOST = "failed", "lost"
"""Files: a script on another host has printed an error of its own; a worker is lost."""
RELAYED = "arignote-mark: "
"""On stderr, the name of a mark follows this."""


def folder() -> Path | None:
    """The control folder, if this host has one."""
    named = os.environ.get(CONTROL_VARIABLE)
    # Other hosts get the name too, and there anybody could create it, with links to our files.
    return Path(named) if named is not None and is_own_folder(Path(named)) else None


def is_own_folder(path: Path) -> bool:
    """Return whether `path` is a folder of this user, and no link to one."""
    try:
        status = path.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()


def joining(rank: int | str) -> str:
    """The file that a worker leaves when it begins to join MPI."""
    return f"joining-{rank}"


def mark(name: str) -> None:
    """Leave an empty file for the launcher."""
    is_of_start = name.startswith((STARTED, joining(""), JOINED))
    with suppress(OSError):
        if (here := folder()) is not None:
            (here / name).touch()
        elif RELAY_VARIABLE in os.environ or (is_of_start and LAUNCHER_VARIABLE in os.environ):
            # A progress bar may have left a line unfinished.
            os.write(2, f"\n{RELAYED}{name}\n".encode())


def note_exits() -> internals.Holder:
    """Replace `os._exit`, so that the launcher can name a worker whose code calls it.

    `os._exit` skips all exit handlers, and MPI's launchers then name no worker, or one that they
    have killed themselves. Our own code calls the original, which it has imported by name.
    """
    # The fork server's stubs import this file, and must start quickly.
    from arignote.base import internals

    pid = os.getpid()

    def mark_death() -> None:
        # Forked children, such as those of multiprocessing, call it too, to end normally.
        if os.getpid() == pid:
            mark(f"{DIED}{own_rank()}-0")

    return internals.patch_of_immediate_exit(mark_death).hold()
