"""Keep resource tracker processes alive after a script is killed, so they can free shared memory.

The semaphores and shared memory of `multiprocessing` are files in /dev/shm. If a script is killed,
its resource tracker removes them as soon as the script's last process has ended. So Arignote's and
MPI's launchers must not kill the tracker along with the workers.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import psutil

TRACKER_SECONDS = 6.0
"""How long a tracker may outlive the killed processes. Data loaders take up to 5 s to exit."""
_TRACKER = "resource_tracker import main"
"""This is part of the command of Python's tracker, and of joblib's."""
_PROLOGUE = (
    "import os, warnings; os.setsid(); "
    # Hide this warning, which would appear after the error that explains why the run ended.
    "warnings.filterwarnings('ignore', 'resource_tracker: There appear to be'); "
)


def is_tracker(process: psutil.Process) -> bool:
    """Return whether `process` is a Python resource tracker or PyTorch's `torch_shm_manager`."""
    import psutil

    with suppress(psutil.Error):
        words = process.cmdline()
        return any(_TRACKER in word or word.endswith("/torch_shm_manager") for word in words)
    return False


def detach_trackers() -> None:
    """Start resource trackers outside the worker's process group, which MPI launchers kill."""
    from arignote.base.internals.patches import patch_of_spawned_commands

    def change(word: str) -> str:
        is_plain = word.startswith(f"from multiprocessing.{_TRACKER}")
        return _PROLOGUE + word if is_plain else word

    patch_of_spawned_commands(change).hold()
