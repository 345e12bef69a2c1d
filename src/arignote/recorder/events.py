"""Write and read events.jsonl, a run's append-only event log with one JSON object per line.

Every event has an `event` field (its type) and a `time` field (a Unix timestamp). The types include
start, placement, data, exchange, weights, begin, step, epoch, validation, checkpoint, warning,
resume, balance, hosts and end, as well as restart and resize, which the launcher writes. A `start`
event records the `format` version of the events that follow it.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from arignote.base.files import open_regular
from arignote.base.log import session_logger
from arignote.formats import FORMAT
from arignote.formats.events import EventUpgrader

EVENTS_FILE = "events.jsonl"
OUT_VARIABLE = "ARIGNOTE_OUT"
"""The environment variable that sets the event log directory for a custom training loop."""
EVERY_SECONDS = 1.0
"""The interval between `step` events in a custom training loop."""


class EventFile:
    """Appends events to a run's events.jsonl file."""

    def __init__(self, run_folder: Path) -> None:
        # Disable buffering, so that a line that failed on a full disk is not retried with the next.
        self._file = (run_folder / EVENTS_FILE).open("ab+", buffering=0)
        with suppress(OSError):
            # If a crash has cut the last line short, the next event must not become part of it.
            self._file.seek(-1, os.SEEK_END)
            if self._file.read(1) != b"\n":
                self._file.write(b"\n")

    def write(self, event: str, /, **values: Any) -> None:
        """Append one event. If the disk is full, the event is lost and the run continues."""
        values = _finite(values)
        if event == "start":
            values = {"format": FORMAT, **values}
        line = json.dumps({"event": event, "time": time.time(), **values}) + "\n"
        with suppress(OSError):
            self._file.write(line.encode())

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def _finite(value: Any) -> Any:
    """Recursively replace NaN and infinity with None, since JSON cannot represent them."""
    if isinstance(value, dict):
        return {key: _finite(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(one) for one in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def append_event(run_folder: Path, event: str, **values: Any) -> None:
    """Open a run's event log, append a single event, and close the log."""
    with closing(EventFile(run_folder)) as file:
        file.write(event, **values)


class EventTail:
    """Reads the new events of a run, like `tail -f`."""

    def __init__(self, run_folder: Path, *, from_end: bool = False) -> None:
        self._path = run_folder / EVENTS_FILE
        self._position = self._path.stat().st_size if from_end and self._path.exists() else 0
        self._upgrader = EventUpgrader(self._path)

    def new(self) -> Iterator[dict[str, Any]]:
        """Yield the complete events logged since the last call, upgraded to the current format.

        Raises:
            UserError: an event has a newer format version.
        """
        if not self._path.exists():
            return
        with open_regular(self._path) as file:
            file.seek(self._position)
            for line in file:
                if not line.endswith(b"\n"):
                    return
                self._position += len(line)
                parsed = _parse(line)
                if parsed is not None:
                    yield self._upgrader.upgrade(parsed)


def read_events(run_folder: Path) -> list[dict[str, Any]]:
    """Return all events that a run has logged so far."""
    return list(EventTail(run_folder).new())


def stream_events(run_folder: Path) -> Iterator[dict[str, Any]]:
    """Iterate over a run's events without loading them all into memory."""
    return EventTail(run_folder).new()


def warn_if_replacing(run_folder: Path, events: list[dict[str, Any]]) -> None:
    """Warn that a run starting from step 0 will overwrite an earlier run's recorded metrics."""
    if events and events[-1]["event"] != "restart":
        line = (
            "this run starts at step 0, so it overwrites the metrics that were previously "
            f"recorded in {run_folder}"
        )
        session_logger.warning(line)


def drop_last_start(run_folder: Path, earlier_bytes: int | None = None) -> None:
    """Remove the events of workers that started but never began training.

    Args:
        earlier_bytes: the size of the file before this launcher started any workers, if known. If
            no worker began training, the file is truncated to exactly that size.
    """
    path = run_folder / EVENTS_FILE
    if not path.exists():
        return
    position, start = earlier_bytes or 0, earlier_bytes
    with path.open("rb+") as file:
        file.seek(position)
        for line in file:
            kind = (_parse(line) or {}).get("event")
            if kind == "begin":
                start = None
            elif kind == "start" and (start is None or earlier_bytes is None):
                start = position
            position += len(line)
        if start is not None and start < file.seek(0, os.SEEK_END):
            file.truncate(start)


def _parse(line: bytes) -> dict[str, Any] | None:
    """Parse one line of the event log. Return None if it is invalid, for example truncated."""
    try:
        parsed = json.loads(line)
    except ValueError, RecursionError:
        return None
    return parsed if isinstance(parsed, dict) and isinstance(parsed.get("event"), str) else None
