"""Count the time for which Arignote pauses the training, which one machine would not need."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

total_seconds = 0.0


@contextmanager
def counted() -> Iterator[None]:
    """Add the duration of the `with` block to `total_seconds`."""
    global total_seconds
    begun = time.perf_counter()
    yield
    total_seconds += time.perf_counter() - begun
