"""Inspect and clean up the result files that workers write outside the synced directories."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.disk.listing import Entry, Type, entry_at
from arignote.ssh.disk.writers import is_being_written


class State(NamedTuple):
    """The metadata of a file that has changed during the run, and whether a writer has it open."""

    entry: Entry
    is_open: bool


def state_of(path: Path, since_ns: int) -> State | None:
    """Inspect a regular file, or return None unless it has changed since the time `since_ns`."""
    entry = entry_at(path.parent, path.name)
    if entry is None or entry.type != Type.FILE or entry.ctime_ns < since_ns:
        return None
    return State(entry, bool(is_being_written(path)))


def remove_empty_parents(path: Path, tops: list[Path]) -> None:
    """Remove the empty directories above a deleted file that are below one of `tops`."""
    with suppress(OSError):
        for folder in path.parents:
            if not any(top in folder.parents for top in tops):
                return
            folder.rmdir()
