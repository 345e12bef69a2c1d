"""Clean up the shared memory and temporary files of killed workers, even if the launcher dies.

MPICH and Open MPI delete their segments in /dev/shm at the end of a run. Killed workers never reach
that point, so a few crashes can fill the host's memory. The launcher therefore records which
segments its workers map, and removes the remaining ones after all processes have exited. This
misses a worker that is killed during startup, so single-host Open MPI runs get a dedicated
directory in /dev/shm. All other files are in the run's control directory, or are listed there (see
`base/claims.py`).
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
    """Tracks a run's shared memory segments and removes them, even if this process is killed.

    A background shell reads the segment names from a pipe that only this process keeps open, and
    removes the segments if the pipe closes.

    Attributes:
        variables: environment variables that make Open MPI put its segments in a local directory.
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
        """Record the shared memory segments that these processes currently have mapped."""
        new = {segment for pid in pids for segment in mapped_segments(pid)} - self._segments
        self._segments |= new
        assert self._shell.stdin is not None
        with suppress(BrokenPipeError):
            self._shell.stdin.writelines(f"{segment}\n" for segment in new)
            self._shell.stdin.flush()

    def close(self) -> None:
        """Remove leftover shared memory and temporary files after all processes have exited."""
        self._shell.kill()
        with suppress(BrokenPipeError):
            self._shell.communicate()
        shutil.rmtree(self._folder, ignore_errors=True)
        claims.remove_claimed(self._control_folder)
        for segment in self._segments:
            with suppress(OSError):
                segment.unlink(missing_ok=True)
