"""A worker's reports to the launcher, for which it never waits. The agent passes them on."""

from __future__ import annotations

import json
import os
import posix
from contextlib import suppress

REPORTS = "reports.jsonl"
"""The agent creates this file in the control folder."""


def report(event: str, **fields: object) -> None:
    """Send the launcher an event."""
    if not (folder := os.environ.get("ARIGNOTE_CONTROL")):
        return
    with suppress(OSError):
        # `posix` has none of our patches, and one write keeps the lines of two workers apart.
        file = posix.open(f"{folder}/{REPORTS}", os.O_WRONLY | os.O_APPEND)
        try:
            os.write(file, json.dumps([event, fields]).encode() + b"\n")
        finally:
            os.close(file)
