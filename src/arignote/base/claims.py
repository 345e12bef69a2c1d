"""Have a worker's temporary files removed, even if it is killed.

`multiprocessing` removes its `pymp-*` folder in an exit handler, and torch its counters of shared
GPU memory in a destructor. A process that is killed or calls `os._exit` reaches neither. So it
claims such a path in the control folder, and the launcher removes it when all processes have ended.
On a host without that folder, a shell waits for the end of the process instead.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from contextlib import suppress
from functools import cache
from pathlib import Path

from arignote.base import control

FILE = "claims"
"""File in the control folder: the claimed paths, each after and before a null byte."""
PATTERN = r"^(/dev/shm/torch_[^/]+|/.*/pymp-[^/]{8})$"
"""Nothing else is removed, not even if a full disk has cut a path."""
REMOVE = f"grep -zE '{PATTERN}' | sort -z | xargs -0 rm -rf"
"""The shell's `remove_claimed`, which reads the claims to their end before it removes any."""


def claim(path: str) -> None:
    """In a worker or its child: have a path removed once its processes have ended."""
    record = b"\0" + os.fsencode(path) + b"\0"
    with suppress(OSError):
        if (folder := control.folder()) is None:
            os.write(_pipe_to_shell(), record)
            return
        with (folder / FILE).open("ab") as file:
            file.write(record)


@cache
def claim_folders_of_multiprocessing() -> None:
    """In a worker: claim each folder that `multiprocessing` creates, as for a loader's sockets."""
    from arignote.base.internals.patches import patch_of_temporary_folder

    def share_shell() -> None:
        with suppress(OSError):
            _pipe_to_shell()

    patch_of_temporary_folder(claim).hold()
    if control.folder() is None:
        # Otherwise each loader of each epoch would start a shell.
        os.register_at_fork(before=share_shell)


@cache
def _pipe_to_shell() -> int:
    """Return a pipe that stays open until this process and its forks have ended."""
    theirs, ours = os.pipe()
    try:
        subprocess.run(
            # The shell that waits is not our child, since a script may wait for any of those.
            ["/bin/sh", "-c", f"exec 3<&0; ({REMOVE}) <&3 &"],
            cwd="/",
            env={"PATH": os.environ.get("PATH", os.defpath)},
            stdin=theirs,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            # MPI's launchers kill the worker's process group.
            start_new_session=True,
            check=False,
        )
    finally:
        os.close(theirs)
    return ours


def remove_claimed(control_folder: Path) -> None:
    """Remove what the workers of this host have claimed; all their processes have ended."""
    claimed: list[bytes] = []
    # Once the folder has been removed, anybody could create it again.
    if control.is_own_folder(control_folder):
        with suppress(OSError):
            claimed = (control_folder / FILE).read_bytes().split(b"\0")
    for path in map(os.fsdecode, claimed):
        if re.match(PATTERN, path):
            shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):
                Path(path).unlink()
