"""Estimate how long a transfer will take by timing short uploads of random data."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from arignote.ssh.channel import CHUNK_BYTES

_TRIAL_SECONDS = 1.0


def estimate_seconds(deliver: Callable[[list[bytes]], None], size: int) -> float:
    """Estimate the time to send `size` bytes, or return 0 if that is too little to measure.

    Args:
        deliver: a function that sends a list of chunks and blocks until the host has acknowledged
            them.
    """
    data = os.urandom(CHUNK_BYTES)

    def trial(chunks: int) -> float:
        begun = time.monotonic()
        deliver([data] * chunks)
        return time.monotonic() - begun

    round_trip, deadline = min(trial(0), trial(0)), time.monotonic() + _TRIAL_SECONDS
    # TCP slow start and a busy host both skew the result, so use the fastest large trial.
    chunks, found = 1, []
    while chunks * len(data) <= size / 20 and time.monotonic() < deadline:
        found.append(max(0.0, trial(chunks) - round_trip) * size / (chunks * len(data)))
        chunks *= 2
    return min(found[-3:], default=0.0)
