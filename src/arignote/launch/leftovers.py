"""Remove what killed workers leave on this host, even if the launcher is killed too.

MPICH and Open MPI delete their segments in /dev/shm at the end of a run. Killed workers never get
there, and after a few crashes the host's memory is full. So the launcher notes which segments its
workers map, and removes those that are left after all processes have ended. That misses a worker
that is killed as it starts, so on one host Open MPI gets a folder of its own there. All other files
are in the run's control folder, or are named there (`base/claims.py`).
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from arignote.base import claims
from arignote.base.env_vars import CONTROL_VARIABLE
from arignote.base.segments import SHARED, mapped_segments

_FOLDER_VARIABLE = "OMPI_MCA_btl_sm_backing_directory"
_AFTER_DEATH = f"""
while read -r segment; do set -- "$@" "$segment"; done
# Here the launcher has been killed. Its mpirun and workers need a moment to end; forked ones do not
# show the variable.
for _ in $(seq 300); do
  sleep 0.2
  grep -qsz "^{CONTROL_VARIABLE}=$1$" /proc/[0-9]*/environ || break
done
[ -O "$1" ] && [ ! -L "$1" ] && ({claims.REMOVE}) < "$1/{claims.FILE}"
rm -rf "$@"
"""


class Leftovers:
    """The segments of one run, and a shell that removes them if this process is killed.

    The shell reads their names from a pipe that only this process keeps open.

    Attributes:
        variables: tell Open MPI to put its segments into a folder that exists on this host only.
    """

    def __init__(self, control_folder: Path) -> None:
        self._segments: set[Path] = set()
        self._control_folder = control_folder
        self._folder = SHARED / f"{control_folder.name}-segments"
        self._shell = subprocess.Popen(
            ["/bin/sh", "-c", _AFTER_DEATH, "sh", str(control_folder), str(self._folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
        )
        self.variables: dict[str, str] = {}
        with suppress(OSError):
            self._folder.mkdir(mode=0o700)
            self.variables = {_FOLDER_VARIABLE: str(self._folder)}

    def note(self, pids: Iterable[int]) -> None:
        """Add the segments that these processes map now."""
        new = {segment for pid in pids for segment in mapped_segments(pid)} - self._segments
        self._segments |= new
        assert self._shell.stdin is not None
        with suppress(BrokenPipeError):
            self._shell.stdin.writelines(f"{segment}\n" for segment in new)
            self._shell.stdin.flush()

    def close(self) -> None:
        """Remove the segments and the claimed files that still exist; all processes have ended."""
        self._shell.kill()
        with suppress(BrokenPipeError):
            self._shell.communicate()
        shutil.rmtree(self._folder, ignore_errors=True)
        claims.remove_claimed(self._control_folder)
        for segment in self._segments:
            with suppress(OSError):
                segment.unlink(missing_ok=True)
