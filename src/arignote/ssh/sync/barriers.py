"""Count the barriers of one disk's workers, so that a change appears at the same one in every run.

A fast worker may leave a barrier, change a file and enter the next one, before a slow worker has
asked what the first one brings. So each batch of changes says which barriers lie before it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection


class Barriers:
    """The barriers that the workers with these `ranks` have entered."""

    def __init__(self, ranks: Collection[int]) -> None:
        self._ranks = set(ranks)
        self._counts: dict[str, Counter[int]] = {}

    def is_local(self, members: Collection[int]) -> bool:
        """Return whether all members of a group use this disk."""
        return self._ranks.issuperset(members)

    def passed(self) -> dict[str, int]:
        """Return how many barriers of each group all of its members on this disk have entered."""
        return {group: min(counts.values()) for group, counts in self._counts.items()}

    def enter(self, group: str, members: Collection[int], rank: int) -> int:
        """Count a worker's barrier, and return its number in that group."""
        own = self._ranks.intersection(members)
        counts = self._counts.setdefault(group, Counter(dict.fromkeys(own, 0)))
        counts[rank] += 1
        return counts[rank]
