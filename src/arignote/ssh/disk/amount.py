"""How much a copy of some paths would carry."""

from __future__ import annotations

from typing import NamedTuple

FILES_PER_GB = 50_000


class Amount(NamedTuple):
    """The number of a place's files and their bytes; lower bounds unless it `is_whole`."""

    files: int
    size: int
    is_whole: bool

    def __str__(self) -> str:
        text = f"{self.files:,} file{'' if self.files == 1 else 's'} totaling {self.size:,} bytes"
        return text if self.is_whole else f"more than {text}"

    def needs_gb(self) -> float:
        """Return the least `launch.copy_gb` that lets so much be copied."""
        by_number = self.files / FILES_PER_GB
        return max(self.size / 1e9, by_number if by_number > 1 else 0)

    def enough_gb(self) -> float:
        """Like `needs_gb`, but with room for what was not counted."""
        return self.needs_gb() * (1 if self.is_whole else 10)


class Listed(NamedTuple):
    """What a host has, as far as it knows without reading. The keys name the folders with files."""

    amount: Amount
    sizes: dict[str, str]
    """A hash of each folder's names and sizes."""
    identity: str
    """It is only equal on two hosts if they share these files."""
