"""Estimate the time of a transfer from short trials, whose bytes the other host throws away."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from arignote.ssh.channel import CHUNK_BYTES

_TRIAL_SECONDS = 1.0


def estimate_seconds(deliver: Callable[[list[bytes]], None], size: int) -> float:
    """Return how long so many bytes would take; 0 if they are too few to be worth a trial.

    Args:
        deliver: sends some chunks, and returns when the host has confirmed them.
    """
    data = os.urandom(CHUNK_BYTES)

    def trial(chunks: int) -> float:
        begun = time.monotonic()
        deliver([data] * chunks)
        return time.monotonic() - begun

    round_trip, deadline = min(trial(0), trial(0)), time.monotonic() + _TRIAL_SECONDS
    # TCP starts slowly, and a busy host pauses, so the fastest of the large trials counts.
    chunks, found = 1, []
    while chunks * len(data) <= size / 20 and time.monotonic() < deadline:
        found.append(max(0.0, trial(chunks) - round_trip) * size / (chunks * len(data)))
        chunks *= 2
    return min(found[-3:], default=0.0)
