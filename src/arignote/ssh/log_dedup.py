"""Deduplicate log lines that several workers print, so that the launcher shows them once."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator

_MOST_LINES = 20_000
_UNLIKE = re.compile(
    rb"^\[rank\d+\]: ?|\d\d:\d\d:\d\d([.,]\d+)?"
    rb'|(?<![^\s"])/\S*(-packages|/python3\.\d+)/'  # The directory of an installed module.
)
"""The parts to ignore when comparing lines: the rank prefix, the time and Python's location."""
_PREFIX = re.compile(rb"^\[rank\d+\]: ?")


class Repeats:
    """Detects duplicate log lines by counting how often each worker printed each recent line."""

    def __init__(self) -> None:
        self._counts: dict[int, Counter[int]] = {}

    def is_new(self, rank: int, line: bytes) -> bool:
        """Count a line, and return False if it only repeats another worker's output."""
        key = hash(_UNLIKE.sub(b"", line))
        counts = self._counts[key] = self._counts.pop(key, Counter())
        most = max(counts.values(), default=0)
        counts[rank] += 1
        if len(self._counts) > 2 * _MOST_LINES:
            self._counts = dict(list(self._counts.items())[-_MOST_LINES:])
        return counts[rank] > most

    def own_lines(self, rank: int, lines: list[bytes]) -> list[bytes]:
        """Count a worker's lines and drop the duplicates, keeping multiline messages intact."""
        own = []
        for passage in _passages(lines):
            news = [self.is_new(rank, line) and bool(line.strip()) for line in passage]
            own += passage if any(news) else []
        return own


def continues(before: bytes, line: bytes) -> bool:
    """Return whether `line` continues the previous line, as in a traceback or a warning."""
    before, line = (_PREFIX.sub(b"", text) for text in (before, line))
    is_exception = before.startswith(b"  ") and re.match(rb"[\w.]+(Error|Exception)\b", line)
    return line.startswith((b"  ", b"\t")) or bool(is_exception)


def _passages(lines: list[bytes]) -> Iterator[list[bytes]]:
    start = 0
    for end in range(1, len(lines) + 1):
        if end == len(lines) or not continues(lines[end - 1], lines[end]):
            yield lines[start:end]
            start = end
