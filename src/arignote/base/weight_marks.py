"""Weight fingerprints that let the launcher check whether all workers ended with the same model.

Each fingerprint is the name of a marker file, and holds a few random projections of a sample of the
weights. Projections roughly preserve distances, so the comparison can tolerate rounding errors.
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
"""The tolerances, relative to the weights' norm and to how far they have moved. Different GPU
models round an update differently. Neither number is based on a measurement."""


def name_for(rank: int, sample: Sequence[float], first: Sequence[float]) -> str:
    """Return a marker file name that encodes a fingerprint of the sampled weights.

    `first` holds the initial values of `sample`, and is used to compute the tolerance.
    """
    signs = random.Random(0)
    projections = [
        math.fsum(value * signs.choice((-1, 1)) for value in sample) for _ in range(_PROJECTIONS)
    ]
    allowed = _ROUNDING * math.hypot(*sample) + _OF_WAY * math.dist(sample, first)
    return f"{PREFIX}{rank}-{_NUMBERS.pack(allowed, *projections).hex()}"


def agree(marks: Iterable[str], workers: int) -> bool | None:
    """Return whether all workers' weight fingerprints match worker 0's, or None if none exist."""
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
