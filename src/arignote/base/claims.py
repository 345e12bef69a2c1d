"""Clean up a worker's temporary files even if the worker is killed.

`multiprocessing` removes its `pymp-*` directory in an exit handler, and PyTorch removes its CUDA
IPC reference counters in a destructor. Neither runs if a process is killed or calls `os._exit`. A
worker therefore *claims* such paths by listing them in the control directory, and the launcher
removes them after all processes exit. On a host without that directory, a background shell does so.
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
"""The file in the control directory that lists the claimed paths, delimited by null bytes."""
PATTERN = r"^(/dev/shm/torch_[^/]+|/.*/pymp-[^/]{8})$"
"""Only matching paths are removed, which guards against paths truncated by a full disk."""
REMOVE = f"grep -zE '{PATTERN}' | sort -z | xargs -0 rm -rf"
"""The shell equivalent of `remove_claimed`. It reads all claims before it removes any path."""


def claim(path: str) -> None:
    """Register `path` for removal after this worker and its child processes have exited."""
    record = b"\0" + os.fsencode(path) + b"\0"
    with suppress(OSError):
        if (folder := control.folder()) is None:
            os.write(_pipe_to_shell(), record)
            return
        with (folder / FILE).open("ab") as file:
            file.write(record)


@cache
def claim_folders_of_multiprocessing() -> None:
    """Register each temporary directory that `multiprocessing` creates in a worker for cleanup."""
    from arignote.base.internals.patches import patch_of_temporary_folder

    def share_shell() -> None:
        with suppress(OSError):
            _pipe_to_shell()

    patch_of_temporary_folder(claim).hold()
    if control.folder() is None:
        # Start the shell before forking, or every data loader process would start its own.
        os.register_at_fork(before=share_shell)


@cache
def _pipe_to_shell() -> int:
    """Start a shell that cleans up after this process and its forks exit; return a pipe to it."""
    theirs, ours = os.pipe()
    try:
        subprocess.run(
            # Detach the waiting shell, because a script may wait for all of its child processes.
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
    """Remove the temporary paths that this host's workers registered. Call it after they exit."""
    claimed: list[bytes] = []
    # Check the owner, because any user could recreate the directory after it was removed.
    if control.is_own_folder(control_folder):
        with suppress(OSError):
            claimed = (control_folder / FILE).read_bytes().split(b"\0")
    for path in map(os.fsdecode, claimed):
        if re.match(PATTERN, path):
            shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):
                Path(path).unlink()
