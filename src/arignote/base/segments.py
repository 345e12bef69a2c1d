"""The files in which an MPI or torch shares memory between the processes of a host."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from arignote.base import control

_NAMES = ("mpich_shm_", "sm_segment.", "vader_segment.")
"""How MPIs name their segments."""
SHARED = Path("/dev/shm")
_CLAIM = "segment-"
"""File in the control folder: the segment whose name follows belongs to this run."""


def mapped_segments(pid: int) -> set[Path]:
    """The MPI segments that process `pid` maps; none if it has ended."""
    found: set[Path] = set()
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/maps").read_text(errors="replace").splitlines():
            _, slash, name = line.partition(f" {SHARED}/")
            if slash and Path(name).name.startswith(_NAMES):
                found.add(SHARED / name.removesuffix(" (deleted)"))
    return found


def claim_segment(name: str) -> None:
    """In a worker: have a segment of its torch removed once all processes have ended."""
    # `control.mark` could pass the name to another host, where it is not ours.
    if (folder := control.folder()) is not None:
        with suppress(OSError):
            (folder / f"{_CLAIM}{name}").touch()


def claimed_segments(control_folder: Path) -> set[Path]:
    """The segments that the workers of this host have claimed."""
    with suppress(OSError):
        # Once the folder has been removed, anybody could create it again.
        if control.is_own_folder(control_folder):
            marks = control_folder.glob(f"{_CLAIM}torch_*")
            return {SHARED / mark.name.removeprefix(_CLAIM) for mark in marks}
    return set()
