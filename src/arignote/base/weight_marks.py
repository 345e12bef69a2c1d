"""The marks by which the launcher compares the workers' weights, after all workers have ended.

A mark's name has a few random projections of a sample of the weights. The projections of two
workers differ about as much as their samples do, so we can allow for rounding.
"""

from __future__ import annotations

import math
import random
import struct
from collections import defaultdict
from collections.abc import Iterable, Sequence

PREFIX = "weights-"
_PROJECTIONS = 8
_NUMBERS = struct.Struct(f"<{1 + _PROJECTIONS}d")
"""The allowed distance, and the projections."""
_ROUNDING = 1e-5
_OF_WAY = 0.02
"""Weights may differ by these shares of their size, and of how far they have moved. Unlike GPUs
round an update differently. No measurement has set the two numbers."""


def name_for(rank: int, sample: Sequence[float], first: Sequence[float]) -> str:
    """Return the mark for a sample of a worker's weights, which had the `first` values at first."""
    signs = random.Random(0)
    projections = [
        math.fsum(value * signs.choice((-1, 1)) for value in sample) for _ in range(_PROJECTIONS)
    ]
    allowed = _ROUNDING * math.hypot(*sample) + _OF_WAY * math.dist(sample, first)
    return f"{PREFIX}{rank}-{_NUMBERS.pack(allowed, *projections).hex()}"


def agree(marks: Iterable[str], workers: int) -> bool | None:
    """Return whether a sample of worker 0 matches one of each other worker; None without any."""
    found: dict[int, list[tuple[float, ...]]] = defaultdict(list)
    for mark in marks:
        if mark.startswith(PREFIX):
            rank, _, numbers = mark.removeprefix(PREFIX).partition("-")
            found[int(rank)].append(_NUMBERS.unpack(bytes.fromhex(numbers)))
    if not found:
        return None
    return any(
        all(any(_is_near(own, theirs) for theirs in found[rank]) for rank in range(1, workers))
        for own in found[0]
    )


def _is_near(own: Sequence[float], theirs: Sequence[float]) -> bool:
    return math.dist(own[1:], theirs[1:]) / math.sqrt(_PROJECTIONS) <= own[0]
