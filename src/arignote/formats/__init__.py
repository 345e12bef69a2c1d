"""Version numbers of Arignote's file formats, and upgrades from older ones (see docs/formats.md).

Each module upgrades one kind of stored data in memory, without changing files or importing torch.
"""

from __future__ import annotations

from typing import Any

from arignote.base.errors import UserError

FORMAT = 3
"""The format that this version writes."""


def require_known(version: Any, what: object) -> int:
    """Check that this release can read the stored format `version`, and return it.

    Args:
        what: the file or directory to name in error messages.

    Raises:
        UserError: the format is newer than `FORMAT`, or is not a positive integer.
    """
    if type(version) is not int or version < 1:
        raise UserError(
            f"{what} has the invalid format version {version!r} (expected a number from 1 to "
            f"{FORMAT}). Restore the file from a backup."
        )
    if version > FORMAT:
        raise UserError(
            f"{what} uses format version {version}, but this version of Arignote only reads "
            f"formats up to {FORMAT}. Upgrade Arignote to read it."
        )
    return version
