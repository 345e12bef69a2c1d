"""Timers for the stages of loading a batch: read, decode, augment and copy."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

STAGES = ("read", "decode", "augment", "copy")
"""Reading from storage, decoding, random transforms, and copying into the batch."""

seconds = dict.fromkeys(STAGES, 0.0)
"""The seconds that this process has spent in each stage since the last `take_seconds` call."""


@contextmanager
def stage(name: str) -> Iterator[None]:
    """Time the enclosed block, and add its duration to the total for the loading stage `name`."""
    begun = time.perf_counter()
    try:
        yield
    finally:
        seconds[name] += time.perf_counter() - begun


def take_seconds() -> dict[str, float]:
    """Return the seconds spent in each loading stage, and reset the timers."""
    taken = dict(seconds)
    seconds.update(dict.fromkeys(STAGES, 0.0))
    return taken
