"""File counts and sizes, which are checked against the `launch.copy_gb` limit before copying."""

from __future__ import annotations

from typing import NamedTuple

FILES_PER_GB = 50_000


class Amount(NamedTuple):
    """A file count and a total size in bytes. Both are lower bounds unless `is_whole` is true."""

    files: int
    size: int
    is_whole: bool

    def __str__(self) -> str:
        text = f"{self.files:,} file{'' if self.files == 1 else 's'} totaling {self.size:,} bytes"
        return text if self.is_whole else f"more than {text}"

    def needs_gb(self) -> float:
        """Return the smallest `launch.copy_gb` limit that allows copying this amount."""
        by_number = self.files / FILES_PER_GB
        return max(self.size / 1e9, by_number if by_number > 1 else 0)

    def enough_gb(self) -> float:
        """Return a `launch.copy_gb` limit to suggest, with a 10x margin if the count is partial."""
        return self.needs_gb() * (1 if self.is_whole else 10)


class Listed(NamedTuple):
    """A summary of a host's files at some paths, computed from file metadata only."""

    amount: Amount
    sizes: dict[str, str]
    """A hash of the file names and sizes in each directory that contains files."""
    identity: str
    """A hash of the `lstat` results, which only matches on hosts that share these files."""
