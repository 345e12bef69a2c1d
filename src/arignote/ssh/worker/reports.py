"""A worker's reports to the launcher, for which it never waits. The agent passes them on."""

from __future__ import annotations

import json
import os
import posix
from contextlib import suppress
from typing import NamedTuple

REPORTS = "reports.jsonl"
"""The agent creates this file in the control folder."""


class Used(NamedTuple):
    """A worker has used a path outside the copied folders; `inode` is that of its folder."""

    how: str
    path: str
    inode: int = 0


class Command(NamedTuple):
    """A command has begun the training with this number, which counts from 0."""

    training: int
    ranks: list[int]
    """The worker's rank in the run, and then its other ranks."""
    words: list[str]


class Program(NamedTuple):
    """A Python program has started in this working directory, with these arguments."""

    folder: str
    words: list[str]


class Joining(NamedTuple):
    """A worker has entered or left an `init_process_group` for all workers."""

    rank: int
    is_waiting: bool = False
    has_joined: bool = False


def report(event: Used | Command | Program | Joining) -> None:
    """Send the launcher an event."""
    if not (folder := os.environ.get("ARIGNOTE_CONTROL")):
        return
    with suppress(OSError):
        # `posix` has none of our patches, and one write keeps the lines of two workers apart.
        file = posix.open(f"{folder}/{REPORTS}", os.O_WRONLY | os.O_APPEND)
        try:
            line = json.dumps([type(event).__name__.lower(), event._asdict()])
            os.write(file, f"{line}\n".encode())
        finally:
            os.close(file)
