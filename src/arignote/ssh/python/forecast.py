"""Estimate how long uploading the Python environment takes, and choose a compression level."""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from arignote.base.errors import quantity, shorten
from arignote.ssh.console import duration

_LEVELS = 1, 6
_SAMPLES, _SAMPLE_BYTES = 64, 1 << 16
_SHORT_SECONDS, _LONG_SECONDS = 2.0, 300.0
"""Uploads below the first duration are not compressed. Above the second, we suggest using pip."""
_LEAST_GAIN = 1.05


class Forecast(NamedTuple):
    """The size, estimated duration and compression level of an upload to one host."""

    files: int
    size: int
    seconds: float
    mbit: float
    """The network bandwidth in Mbit/s, or 0 if it is unknown."""
    level: int
    """The Zstandard compression level, or 0 for no compression."""


def forecast(
    missing: Sequence[tuple[str, range]], plain_seconds: float, *, has_zstd: bool
) -> Forecast:
    """Choose the compression level that minimizes upload time, and estimate that time.

    `missing` lists the byte ranges to send, which take `plain_seconds` without compression.
    `has_zstd` is whether both hosts have `compression.zstd`.
    """
    size = sum(len(part) for _, part in missing)
    mbit = 8e-6 * size / plain_seconds if plain_seconds else 0.0
    best = Forecast(len(missing), size, plain_seconds, mbit, 0)
    if not has_zstd or plain_seconds < _SHORT_SECONDS or not (samples := _samples(missing)):
        return best
    from compression import zstd

    for level in _LEVELS:
        begun = time.thread_time()
        # Each sample represents the same number of bytes, however short its file is.
        ratio = sum(len(zstd.compress(data, level)) / len(data) for data in samples) / len(samples)
        computing = (time.thread_time() - begun) * size / sum(map(len, samples))
        # ssh sends one chunk while we compress the next.
        seconds = max(ratio * plain_seconds, computing)
        if _LEAST_GAIN * seconds > best.seconds:
            break
        best = best._replace(seconds=seconds, level=level)
    return best


def _samples(missing: Sequence[tuple[str, range]]) -> list[bytes]:
    starts = list(accumulate((len(part) for _, part in missing), initial=0))
    samples = []
    for location in range(0, starts[-1], max(starts[-1] // _SAMPLES, _SAMPLE_BYTES)):
        number = bisect_right(starts, location) - 1
        path, part = missing[number]
        # The upload itself reports a file that has changed.
        with suppress(OSError), Path(path).open("rb") as file:
            file.seek(max(0, min(part[location - starts[number]], part.stop - _SAMPLE_BYTES)))
            samples.append(file.read(_SAMPLE_BYTES))
    return list(filter(None, samples))


def title(by_host: Mapping[str, Forecast]) -> str:
    """Return the status message for parallel uploads, based on the slowest host's estimate."""
    slowest = max(by_host.values(), key=lambda found: (found.seconds, found.files))
    what, end = f"{quantity(slowest.files, 'file')} from the Python environment", ""
    if mbit := slowest.mbit:
        rate = f"{mbit:,.0f}" if mbit >= 10 else f"{mbit:.2g}"
        end = f", about {duration(slowest.seconds)} at {rate} Mbit/s"
    if slowest.seconds > _LONG_SECONDS:
        end += "; installing the packages there with pip may be faster, see docs/two-machines.md"
    return f"sending {what} to {shorten(list(by_host))}{end}"
