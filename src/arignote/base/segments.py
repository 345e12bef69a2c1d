"""Find the shared memory files that MPI implementations create in /dev/shm."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

_NAMES = ("mpich_shm_", "sm_segment.", "vader_segment.")
"""The file name prefixes of MPI's shared memory segments. All other files are ignored."""
SHARED = Path("/dev/shm")


def mapped_segments(pid: int) -> set[Path]:
    """Return the MPI shared memory files mapped by process `pid` (empty if it has exited)."""
    found: set[Path] = set()
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/maps").read_text(errors="replace").splitlines():
            _, slash, name = line.partition(f" {SHARED}/")
            if slash and Path(name).name.startswith(_NAMES):
                found.add(SHARED / name.removesuffix(" (deleted)"))
    return found
