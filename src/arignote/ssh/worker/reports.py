"""Non-blocking event reports from a worker to the launcher, sent through a JSON Lines file."""

from __future__ import annotations

import json
import os
import posix
from contextlib import suppress
from typing import NamedTuple

REPORTS = "reports.jsonl"
"""The agent creates this file in the control directory."""


class Used(NamedTuple):
    """Reports an access to an unsynced path. `inode` identifies the path's directory."""

    how: str
    path: str
    inode: int = 0


class Command(NamedTuple):
    """Reports the arguments of a training job. `training` counts the command's earlier jobs."""

    training: int
    ranks: list[int]
    """The worker's global rank, followed by its local rank and its host's rank."""
    words: list[str]


class Program(NamedTuple):
    """Reports the working directory and arguments of a Python program that has started."""

    folder: str
    words: list[str]


class SearchPath(NamedTuple):
    """Reports the `sys.path` with which a remote worker imports modules, as absolute paths."""

    folders: list[str]


class Joining(NamedTuple):
    """Reports that a worker has entered or left `init_process_group` for the whole run."""

    rank: int
    is_waiting: bool = False
    has_joined: bool = False


def report(event: Used | Command | Program | SearchPath | Joining) -> None:
    """Send an event to the launcher."""
    if not (folder := os.environ.get("ARIGNOTE_CONTROL")):
        return
    with suppress(OSError):
        # `posix` bypasses our patches, and a single write keeps workers' lines from interleaving.
        file = posix.open(f"{folder}/{REPORTS}", os.O_WRONLY | os.O_APPEND)
        try:
            line = json.dumps([type(event).__name__.lower(), event._asdict()])
            os.write(file, f"{line}\n".encode())
        finally:
            os.close(file)
