"""Detect file transfers in a run over ssh, so that rules can ignore distorted network timings."""

from __future__ import annotations

import math
from contextlib import suppress
from time import monotonic

from arignote.base import control

_QUIET_SECONDS = 0.6
"""A transfer counts as finished once its marker file has missed two updates."""
LASTING_SECONDS = 600.0
"""Traffic that lasts longer than this counts as normal load, to which the rules must adapt."""


class FileTraffic:
    """Detects file transfers by watching a marker file. The result applies only to this host."""

    def __init__(self) -> None:
        folder = control.folder()
        self._mark = folder and folder / control.TRANSFER
        self._renewal: int | None = None
        self._quiet_from = -math.inf
        self._busy_since = math.inf
        self.has_disturbed()

    def has_disturbed(self) -> bool:
        """Return whether a file transfer may have distorted recent timings. Call it every step."""
        if self._mark is None:
            return False
        now = monotonic()
        with suppress(OSError):
            # The file system may use a different clock, so only check whether the mtime changed.
            if (renewal := self._mark.stat().st_mtime_ns) != self._renewal:
                self._renewal, self._quiet_from = renewal, now + _QUIET_SECONDS
        if now >= self._quiet_from:
            self._busy_since = math.inf
            return False
        self._busy_since = min(self._busy_since, now)
        return now - self._busy_since < LASTING_SECONDS
